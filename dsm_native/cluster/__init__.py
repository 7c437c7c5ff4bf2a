"""The `Cluster` class, with one module per subject, and the functions that open a cluster."""
