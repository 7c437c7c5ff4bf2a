"""A cluster's life: its unit and batch job, its spare nodes, its stop and what a kill leaves.

`_native/lifetime` has the rules for its end.
"""
