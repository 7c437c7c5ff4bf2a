"""`dsm_native.Pool`, the equivalent of `multiprocessing.Pool()` on a cluster."""
