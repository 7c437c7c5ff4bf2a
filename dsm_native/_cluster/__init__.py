"""`Cluster` and `open`, which join the store and the tasks, with one module per subject.

- `pools`: `dsm.Pool`
- `dashboard`: the live web page
- `worker`: what runs inside a node or a resident

It imports `_etcd`, `_tasks`, `prometheus` and the layers below those.
"""
