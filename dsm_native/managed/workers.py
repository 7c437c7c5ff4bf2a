"""What a pool's workers have from their parent beside what every node has: a name, and its log.

Forked workers write where the script has told `logging` to. Here go along the levels of all
loggers, and the handlers for standard streams and files that the root's and the script's have.
Others are left to their modules, which set them up again when a worker imports them.
"""

from __future__ import annotations

import contextlib
import logging
import multiprocessing
import pickle
import sys
from collections.abc import Callable
from typing import Any

from dsm_native.attached import current
from dsm_native.tasks.pickling import pickled

_STREAMS = ("stdout", "stderr")


class Preparation:
    """An initializer that makes the worker one of a pool, and then calls the user's."""

    def __init__(self, function: Callable[..., object] | None) -> None:
        self.function = function
        named = logging.root.manager.loggerDict.copy()
        loggers = {name: one for name, one in named.items() if isinstance(one, logging.Logger)}
        loggers[""] = logging.root
        self._levels = {name: one.level for name, one in loggers.items() if one.level or not name}
        self._handlers = {
            name: (one.propagate, [*filter(None, map(_described, one.handlers))])
            for name, one in loggers.items()
            if name in ("", "__main__")
        }

    def __call__(self, /, *arguments: Any) -> None:
        process: Any = multiprocessing.current_process()
        number = current()._handle.participant
        process.name, process._identity = f"PoolWorker-{number}", (number,)
        for name, level in self._levels.items():
            logging.getLogger(name).setLevel(level)
        for name, (propagate, handlers) in self._handlers.items():
            logger = logging.getLogger(name)
            logger.propagate, logger.handlers = propagate, [*map(_made, handlers)]
        if self.function is not None:
            self.function(*arguments)


def _described(handler: logging.Handler) -> bytes | None:
    place: Any = None
    if isinstance(handler, logging.FileHandler):
        place = handler.baseFilename, "a", handler.encoding, True
    elif type(handler) is logging.StreamHandler:
        place = next((name for name in _STREAMS if handler.stream is getattr(sys, name)), None)
    with contextlib.suppress(Exception):  # no pool fails for a formatter that cannot be pickled
        return place and pickled((place, handler.level, handler.formatter, handler.filters))
    return None


def _made(described: bytes) -> logging.Handler:
    place, level, formatter, filters = pickle.loads(described)
    handler: logging.Handler
    if place in _STREAMS:
        handler = logging.StreamHandler(getattr(sys, place))
    else:
        handler = logging.FileHandler(*place)
    handler.level, handler.formatter, handler.filters = level, formatter, filters
    return handler
