"""`Cluster` and `open`, which join the store and the tasks, with one module per subject.

- `pools`: `dsm.Pool`
- `dashboard`: the live web page
- `worker`: what runs inside a node or a resident

The folder's own modules import `dashboard`, and `worker` and `pools` import those modules. The
folder imports `_etcd`, `_tasks`, `prometheus` and the layers below those.
"""
