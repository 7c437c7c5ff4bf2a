"""`dsm_native.Pool`, the methods of `multiprocessing.Pool` on the nodes of a cluster."""
