"""What `multiprocessing.Manager()` and `multiprocessing.Pool()` offer, over a cluster."""
