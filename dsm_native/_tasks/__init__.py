"""Runs functions in a cluster's processes.

- `shipping`: sends code and globals to them
- `nodes`: starts, watches and replaces them
- `scheduling`: futures, maps and the executor
- `residents`: actors and detached tasks, which outlive their callers

Each part imports only those listed before it. The folder imports `_store` and the layers
below that.
"""
