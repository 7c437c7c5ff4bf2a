"""Utilities, and the limits and defaults that the workers of pools and of clusters share.

It imports only `_native`, `exceptions` and `_stored`.
"""
