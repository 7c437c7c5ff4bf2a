"""Values that processes share without a cluster.

- `arrays`: `share` and `zeros`, and the pickling of shared memory by reference
- `tables`: `HashTable`
- `frozen`: `freeze`, frozen files, and the fingerprints of code

`arrays` does not import `frozen`. The folder imports `_base` and the layers below that.
"""
