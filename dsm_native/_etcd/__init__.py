"""Regions, locks, counters and queues that many machines share through etcd.

It imports `_store` and the layers below that. Only its annotations name `_tasks`.
"""
