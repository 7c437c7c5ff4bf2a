"""Context managers that update a metric, and that also decorate functions and coroutines."""

from __future__ import annotations

import copy
import functools
import inspect
import time
from collections.abc import Callable
from typing import Any, Self, TypeVar, cast

from dsm_native._native.stalls import StalledError, call_step
from dsm_native._store.regions.steps import defer_step

Function = TypeVar("Function", bound=Callable[..., Any])


class Tracker:
    """The base class. As a decorator, it uses a separate copy of itself for each call."""

    def __init__(self, metric: Any) -> None:
        self._metric = metric

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        return call_step(None, self.__enter__)

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        call_step(None, self.__exit__, kind, error, traceback)

    def __call__(self, function: Function) -> Function:
        """Track each call of `function`. A coroutine is tracked until it finishes."""

        async def call_async(*arguments: Any, **keywords: Any) -> Any:
            async with copy.copy(self):
                return await function(*arguments, **keywords)

        def call(*arguments: Any, **keywords: Any) -> Any:
            with copy.copy(self):
                return function(*arguments, **keywords)

        is_async = any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))
        return cast(Function, functools.wraps(function)(call_async if is_async else call))

    def __copy__(self) -> Self:
        duplicate = object.__new__(type(self))
        duplicate.__dict__.update(self.__dict__)
        return duplicate


class Timer(Tracker):
    """Measures a block in seconds. The result is also available as `duration`."""

    def __init__(self, metric: Any, method: str) -> None:
        super().__init__(metric)
        self._method = method
        self.duration: float | None = None

    def labels(self, /, *labelvalues: object, **labelkwargs: object) -> None:
        """Choose the series inside the block, for labels that are known only then."""
        self._metric = self._metric.labels(*labelvalues, **labelkwargs)

    def __enter__(self) -> Self:
        self._start = time.perf_counter()
        return self

    def __exit__(self, *exception: object) -> None:
        self.duration = time.perf_counter() - self._start
        try:
            getattr(self._metric, self._method)(self.duration)
        except StalledError as stall:
            defer_step(stall, getattr(self._metric, self._method), self.duration)


class InprogressTracker(Tracker):
    """Raises a gauge by one during a block."""

    def __enter__(self) -> Self:
        try:
            self._metric.inc()
        except StalledError as stall:
            defer_step(stall, self._metric.inc)
        return self

    def __exit__(self, *exception: object) -> None:
        try:
            self._metric.dec()
        except StalledError as stall:
            defer_step(stall, self._metric.dec)


class ExceptionCounter(Tracker):
    """Counts the exceptions of the given classes that leave a block."""

    def __init__(self, metric: Any, exception: Any) -> None:
        super().__init__(metric)
        self._exception = exception

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, self._exception):
            try:
                self._metric.inc()
            except StalledError as stall:
                defer_step(stall, self._metric.inc)
