"""The type that distinguishes an etcd URL from a cluster's name."""

from typing import NewType

EtcdURL = NewType("EtcdURL", str)
"""Marks a string as an etcd URL, so that type checkers know that `open` returns an Application."""
