"""Functions that run on the nodes of a cluster, each to its end, whoever is killed."""
