"""The equivalents of `multiprocessing.Manager()`.

This folder has `dsm.Manager(cluster)`, whose objects belong to the cluster. `owned` has the objects
of `mp.Manager()`, which are freed with their last proxy.

It imports `_cluster` and the layers below that.
"""
