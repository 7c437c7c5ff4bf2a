"""Sends the script's classes with a function, so that its calls can read their instances from etcd.

A stored pickle only names its class, such as `__main__.Job`. Within one host, nodes find the class
in the cluster (shipping/definitions.py). Another host has neither that cluster nor the script.
"""

from __future__ import annotations

import contextlib
import pickle
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from dsm_native._etcd.application import is_pickle_allowed
from dsm_native._native.weak_set import WeakSet
from dsm_native._tasks.shipping.pickling import MAIN
from dsm_native.scale._encoding import Needs
from dsm_native.scale._engines import Engine
from dsm_native.scale._messages import PARCEL_BYTES_MIN, Deferred

_oversized: WeakSet[type] = WeakSet()  # too slow to try for each call


def add_script_classes(engine: Engine, function: Any) -> Any:
    """Return the function to send. It is unchanged unless an application's URL allows pickle."""
    if not is_pickle_allowed():
        return function
    pickles = {}
    for name, value in vars(sys.modules["__main__"]).copy().items():
        if issubclass(type(value), type) and value.__module__ in MAIN:
            with contextlib.suppress(Exception):  # the calls may never need this class
                if data := _pickle_class(engine, value):
                    pickles[name] = data
    classes: Any = Deferred(_load_classes, pickles)
    return partial(_call, classes, function) if pickles else function


def _pickle_class(engine: Engine, kind: type) -> bytes | None:
    if kind in _oversized:
        return None
    needs = Needs(engine, copies_frozen=True)
    data, *buffers = needs.split(kind, PARCEL_BYTES_MIN)
    if buffers or len(data) >= PARCEL_BYTES_MIN:
        _oversized.add(kind)
        return None
    return None if needs.parcels or needs.handles else bytes(data)


def _load_classes(pickles: dict[str, bytes]) -> dict[str, type]:
    classes = {}
    for name, data in pickles.items():
        with contextlib.suppress(Exception):  # it may use a module that this host lacks
            classes[name] = pickle.loads(data)
    return classes


def _call(
    classes: dict[str, type], function: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    vars(sys.modules["__main__"]).update(classes)  # another program may have used these names
    return function(*args, **kwargs)
