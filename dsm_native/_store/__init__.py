"""The data of a cluster, as one process sees it through its handle.

- `attached`: the clusters to which this process is attached
- `regions`, `arrays`, `sync`, `cache`: the kinds of named objects
- `checkpoints`: their copies on disk
- `health`: failures, losses and statistics

Each part imports only earlier ones in this order: `attached`, `regions`, `arrays`, `sync`,
`checkpoints`, `health`, `cache`. The folder imports `_values` and the layers below that. It starts
no process itself: a write-back cache requests its standby and the guard through `_native/hooks.py`.
"""
