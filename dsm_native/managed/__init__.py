"""The equivalent of `multiprocessing.Manager()` on a cluster."""
