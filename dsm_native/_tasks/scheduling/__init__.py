"""Run functions to completion on a cluster's nodes, even if processes are killed."""
