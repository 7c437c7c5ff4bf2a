"""Makes the copies read-only that the pools of Dask, joblib and `multiprocess` send.

Each has its own pickler, and a public setting that replaces or extends it. The settings exist only
once the library is imported, and a program's own choice stays. Any thread may call these functions.

`dask.distributed` has such a setting only for scattered data. Its calls use the standard `pickle`.
"""

from __future__ import annotations

import io
import pickle
import sys
from collections.abc import Callable
from functools import cache, partial
from typing import Any, cast

from dsm_native._native import upstream
from dsm_native._values.arrays.sent_copies import (
    is_writable_view,
    list_array_classes,
    make_read_only,
    reduce_array,
    reduce_read_only_copy,
)

_REDUCTIONS = "__reduce__", "__reduce_ex__"


def protect_copies() -> None:
    """Apply the settings of the libraries that the program has imported."""
    dask, joblib = upstream.find_imported("dask"), upstream.find_imported("joblib")
    if hasattr(dask, "config") and not dask.config.get("func_dumps", None):
        dask.config.set(func_dumps=_DaskDumps())
        yaml = upstream.find_imported("yaml")
        for dumper in (yaml.Dumper, yaml.SafeDumper) if yaml else ():
            dumper.add_representer(_DaskDumps, lambda writer, _: writer.represent_str(""))
    backends = getattr(getattr(joblib, "parallel", None), "BACKENDS", {})
    backend: Any = backends.get("multiprocessing")
    if getattr(backend, "__module__", "").startswith("joblib."):
        joblib.register_parallel_backend("multiprocessing", _extend_backend(backend))
    if hasattr(upstream.find_imported("distributed"), "Client"):
        _extend_scatter()
    sender = getattr(upstream.find_imported("multiprocess.reduction"), "ForkingPickler", None)
    if sender is not None and hasattr(upstream.find_imported("dill"), "register"):
        _extend_multiprocess(sender)


def _reduce_view(value: Any) -> Any:
    numpy = sys.modules["numpy"]
    if issubclass(type(value), (numpy.ndarray, numpy.void)) and is_writable_view(value):
        return reduce_read_only_copy(value)
    return NotImplemented


# ---- Dask ----------------------------------------------------------------------------------------


class _DaskDumps(str):
    """Pickles the calls of Dask's scheduler "processes".

    Dask sends its configuration to other hosts as JSON, and programs save it as YAML. This is an
    empty string in both, which selects the default.
    """

    __slots__ = ()

    def __bool__(self) -> bool:
        return True

    def __call__(self, value: Any) -> bytes:
        _create_pickler_class()(file := io.BytesIO(), pickle.HIGHEST_PROTOCOL).dump(value)
        return file.getvalue()

    def __deepcopy__(self, memo: object) -> _DaskDumps:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """A worker pickles its results as it does by default."""
        import cloudpickle  # type: ignore[import-untyped]

        return partial, (cloudpickle.dumps,)


@cache
def _create_pickler_class() -> Any:
    import cloudpickle

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, value: Any) -> Any:
            reduction = _reduce_view(value)
            return super().reducer_override(value) if reduction is NotImplemented else reduction

    return Pickler


@cache
def _extend_scatter() -> None:
    from distributed import protocol

    dask_serialize, numpy = cast("Any", protocol).dask_serialize, sys.modules["numpy"]
    for kind in numpy.ndarray, numpy.ma.MaskedArray:
        own = dask_serialize.dispatch(kind)
        if getattr(own, "__module__", "").startswith("distributed."):
            dask_serialize.register(kind, _wrap_serializer(own))


def _wrap_serializer(own: Callable[..., Any]) -> Callable[..., Any]:
    def serialize(array: Any, context: Any = None) -> Any:
        if is_writable_view(array) and not _is_dask_worker():
            array = array.view() if array.flags.forc else array.copy()  # Dask's copy is writable
            array.flags.writeable = False
        return own(array, context)

    return serialize


def _is_dask_worker() -> bool:
    """The serializer of scattered data also sends a worker's results, which are ordinary copies."""
    workers = list(upstream.find("distributed:Worker._instances", ()))
    return any(worker.status.name != "closed" for worker in workers)


# ---- joblib --------------------------------------------------------------------------------------


@cache
def _extend_backend(base: Any) -> Any:
    class MultiprocessingBackend(base):  # type: ignore[misc]
        def configure(self, n_jobs: Any = 1, *args: Any, **options: Any) -> Any:
            n_jobs = self.effective_n_jobs(n_jobs)  # from this frame, its warnings name joblib
            settings = getattr(self, "backend_kwargs", {}) | options
            # The pool adds its own reducers to this dict, and reads it for each call.
            reducers = options["forward_reducers"] = dict(settings.get("forward_reducers") or {})
            worker_count = super().configure(n_jobs, *args, **options)
            if own := reducers.get(plain := sys.modules["numpy"].ndarray):
                reducers[plain] = partial(_reduce_for_joblib, own)
            for kind in list_array_classes():
                reducers.setdefault(kind, reduce_array)
            return worker_count

        def __reduce__(self) -> tuple[Any, ...]:
            return object.__new__, (base,), vars(self)

    return MultiprocessingBackend


def _reduce_for_joblib(reduce: Callable[[Any], Any], array: Any) -> Any:
    """joblib's reducer must get the array itself, because it writes a file for each large one."""
    return (_load_read_only, reduce(array)) if is_writable_view(array) else reduce(array)


def _load_read_only(load: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    return make_read_only(load(*arguments))


# ---- multiprocess --------------------------------------------------------------------------------


def _extend_multiprocess(sender: Any) -> None:
    """A class that inherits numpy's pickling needs a handler, because dill ignores its reducer."""
    dill, plain = sys.modules["dill"], sys.modules["numpy"].ndarray
    handlers, reducers = dill.Pickler.dispatch, sender(io.BytesIO()).dispatch_table
    save = _create_dill_handler(sender)
    for kind in list_array_classes():
        if any(getattr(kind, name) is not getattr(plain, name) for name in _REDUCTIONS):
            if kind not in reducers:
                sender.register(kind, reduce_array)
        elif save and (kind not in handlers or _is_from_dill(handlers[kind])):
            dill.register(kind)(save)


@cache
def _create_dill_handler(sender: Any) -> Callable[[Any, Any], None] | None:
    """Wrap dill's handler of arrays. Return None if the program has replaced it."""
    dill, numpy = sys.modules["dill"], sys.modules["numpy"]
    handlers = dill.Pickler.dispatch
    if numpy.ndarray not in handlers:
        dill.dumps(numpy.empty(0))  # dill registers its handler at the first array
    if not _is_from_dill(own := handlers.get(numpy.ndarray)):
        return None

    def save(pickler: Any, array: Any) -> None:
        if isinstance(pickler, sender) and is_writable_view(array):
            view = make_read_only(array.view())
            getattr(view, "__dict__", {}).update(getattr(array, "__dict__", {}))  # dill sends these
            pickler.save_reduce(make_read_only, (view,), obj=array)
        else:
            own(pickler, array)

    return save


def _is_from_dill(handler: Any) -> bool:
    return getattr(handler, "__module__", "").startswith("dill.")
