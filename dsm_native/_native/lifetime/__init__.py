"""The rules for a cluster's end, and the state that they read.

The guard loads these modules without the package, so each imports only the standard library.
"""
