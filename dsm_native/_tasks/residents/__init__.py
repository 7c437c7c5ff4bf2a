"""Actors and detached tasks. Both rely on a resident: a process that belongs to the cluster."""
