"""Values that processes share without a cluster.

- `arrays`: `share` and `zeros`, and the pickling of shared memory by reference
- `tables`: `HashTable`
- `fingerprints`: the identity of the code and the data behind a stored result
- `frozen`: `freeze` and frozen files

Each imports only earlier ones. The folder imports `_base` and the layers below that.
"""
