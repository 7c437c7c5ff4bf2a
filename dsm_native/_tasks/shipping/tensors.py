"""Decides which PyTorch tensors a task shares with its caller, and maps them in the worker.

`is_shared()` does not show intent, because a `DataLoader` delivers every batch in shared memory.
The creator of the memory does, and PyTorch puts its pid into the name of the file. A tensor stays
shared if this process or an ancestor created the memory, or if it has arrived as shared
through this package. Any other tensor was sent here by another process, and is copied.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
from typing import Any

from dsm_native._native import upstream
from dsm_native._tasks.shipping.import_guard import find_ancestors
from dsm_native._tasks.shipping.inheritance import Descriptor
from dsm_native.exceptions import UsageError

_FILE_NAME = re.compile(r"/torch_(\d+)_")
_senders: set[int] = set()  # the creators of the tensors that have arrived as shared


@functools.lru_cache(maxsize=1)
def _lineage(_pid: int) -> set[int]:
    return find_ancestors()


def is_shared_on_purpose(file: str) -> bool:
    """Return False for the file of a tensor that another process has sent to this one."""
    found = _FILE_NAME.search(file)
    return found is None or int(found[1]) in _senders or int(found[1]) in _lineage(os.getpid())


def record_arrival(file: str) -> None:
    """Record that a tensor in this file has arrived as shared on purpose."""
    _senders.update(map(int, _FILE_NAME.findall(file)))


def name_file(storage: Any) -> str:
    """Return the file of a storage in PyTorch's shared memory, or "" if it maps another file."""
    location = upstream.locate_storage(storage)
    if not isinstance(location, int):
        return os.fsdecode(location[1])
    return os.readlink(f"/proc/self/fd/{location}") if location >= 0 else ""


def find_at_creator(file: str) -> str:
    """Return the link in /proc through which a tensor's creator still has its file, or ""."""
    if found := _FILE_NAME.search(file):
        with contextlib.suppress(OSError), os.scandir(f"/proc/{found[1]}/fd") as links:
            for link in links:
                with contextlib.suppress(OSError):  # it has been closed
                    if os.readlink(link) == file:
                        return link.path
    return ""


def find_borrowed_storage(value: Any) -> Any:
    """Return the storage of a tensor from `from_numpy`, `frombuffer` or `from_file`, or None."""
    torch: Any = sys.modules.get("torch")
    if not hasattr(torch, "nn") or type(value) not in (torch.Tensor, torch.nn.Parameter):
        return None
    if not _has_plain_storage(value) or value.is_conj() or value.is_neg():
        return None
    storage = value.untyped_storage()
    is_borrowed = storage.filename if value.is_shared() else not storage.resizable()
    return storage if is_borrowed else None


def _has_plain_storage(tensor: Any) -> bool:
    is_strided = tensor.layout is sys.modules["torch"].strided
    is_dense = is_strided and not (tensor.is_nested or tensor.is_quantized)
    return bool(is_dense and tensor.is_cpu and tensor.numel())


def reduce_shared_tensor(value: Any) -> Any:
    """Return a reduction that maps a deliberately shared tensor's memory, or else None.

    Any number of workers can unpickle it while the sender keeps the tensor alive.
    """
    torch = sys.modules.get("torch")
    if torch is None or type(value) is not getattr(torch, "Tensor", None):
        return None
    if not (_has_plain_storage(value) and value.is_shared()):
        return None
    if not upstream.has_all("torch:"):
        raise UsageError(
            f"cannot send a tensor in shared memory with PyTorch {torch.__version__}, whose "
            "storage interface is unknown; pass tensor.clone()"
        )
    storage = value.untyped_storage()
    if not (file := name_file(storage)) or not is_shared_on_purpose(file):
        return None
    location: Any = upstream.locate_storage(storage)
    if isinstance(location, int):
        location = Descriptor(location)
    layout = value.storage_offset(), tuple(value.shape), value.stride()
    source = location, storage.nbytes(), file
    return _rebuild_shared_tensor, (source, value.dtype, layout, value.requires_grad)


def _rebuild_shared_tensor(source: Any, dtype: Any, layout: Any, requires_grad: bool) -> Any:
    import torch

    location, size, file = source
    record_arrival(file)
    if isinstance(location, Descriptor):
        location = location.detach()
    try:
        storage = upstream.open_storage(location, size)
    finally:
        if isinstance(location, int):
            os.close(location)
    tensor = torch.empty(0, dtype=dtype, device="cpu").set_(storage, *layout)
    return tensor.requires_grad_(requires_grad)
