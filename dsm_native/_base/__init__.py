"""Utilities. Its own modules serve one process: threads, forks, exits, checks and messages.

- `files`: files that several processes or hosts use
- `lifetime`: a cluster's life
- `workers`: what the workers of pools and of clusters share

The folder imports only `_native`, `exceptions` and `_stored`.
"""
