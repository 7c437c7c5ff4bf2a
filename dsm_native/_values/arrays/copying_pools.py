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
    reduce_array,
    reduce_read_only_copy,
)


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
    distributed = upstream.find_imported("distributed")
    if hasattr(distributed, "get_worker") and not _is_in_task(distributed):
        _extend_scatter()
    if reduction := upstream.find_imported("multiprocess.reduction"):
        _extend_dill(reduction.ForkingPickler)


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

    numpy = sys.modules["numpy"]

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, value: Any) -> Any:
            if issubclass(type(value), numpy.ndarray | numpy.void) and is_writable_view(value):
                return reduce_read_only_copy(value)
            return super().reducer_override(value)

    return Pickler


def _is_in_task(distributed: Any) -> bool:
    """The serializer of scattered data also sends a task's result, which is an ordinary copy."""
    try:
        distributed.get_worker()
    except ValueError:
        return False
    return True


@cache
def _extend_scatter() -> None:
    from distributed import protocol

    dask_serialize = cast("Any", protocol).dask_serialize

    def serialize(array: Any, context: Any = None) -> Any:
        if is_writable_view(array):
            array = array.view() if array.flags.forc else array.copy()  # Dask's copy is writable
            array.flags.writeable = False
        return own(array, context)

    own = dask_serialize.dispatch(plain := sys.modules["numpy"].ndarray)
    if getattr(own, "__module__", "").startswith("distributed."):
        dask_serialize.register(plain, serialize)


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
    array = load(*arguments)
    array.flags.writeable = False
    return array


# ---- multiprocess, which has the pools of pathos -------------------------------------------------


@cache
def _extend_dill(sender: type) -> None:
    """dill's handler of arrays precedes the reducers of `sender`. Other pickles stay unchanged."""

    def save(pickler: Any, array: Any) -> None:
        if issubclass(type(pickler), sender) and is_writable_view(array):
            pickler.save_reduce(*reduce_read_only_copy(array), obj=array)
        else:
            own(pickler, array)

    dill, numpy = upstream.find_imported("dill"), sys.modules["numpy"]
    if dill is None:
        return
    dill.dumps(numpy.empty(0))  # it registers that handler at the first array
    own = dill.Pickler.dispatch.get(numpy.ndarray)
    if getattr(own, "__module__", "").startswith("dill."):
        dill.register(numpy.ndarray)(save)
