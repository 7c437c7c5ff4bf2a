"""The encoding of keys and values.

Modules:
    codec             the tags and encodings of keys and values
    record_codec      pickles that are written and read without the pickle module
    pickles           pickles with out-of-band buffers
    messages          values as `multiprocessing` pickles them
    keys              keys other than str, bytes, int and tuple
    dtypes            descriptions of numpy dtypes
    view              pinned, zero-copy buffers
"""
