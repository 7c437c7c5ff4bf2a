"""The encoding of keys and values.

Modules:
    codec             the tags and encodings of keys and values
    record_codec      pickles that are written and read without the pickle module
    pickles           pickles with out-of-band buffers
    messages          values as `multiprocessing` pickles them
    keys              keys other than str, bytes, int and tuple
    dtypes            descriptions of numpy dtypes
    view              pinned, zero-copy buffers
    stored_names      pickles of earlier releases
    generators        pickles of global random generators
    indexes           pickles of pandas indexes
    script_names      the published definitions of `__main__`
    literals          parsing of stored literals
    hold              the reference in a message that keeps an object of `mp.Manager` alive
    cpython_api.pxd   the parts of Python's C API that the codecs use
"""
