"""Parcels: broadcast values, frozen containers and other large values, which a host fetches once.

The submitter publishes a parcel through the engine, and a batch has only its key. The first worker
of a host that needs it fills an anonymous file whose name has the key. Other processes find that
file among the descriptors of the cluster's participants, so no directory can become stale.

- A worker searches and fills under a lock of the cluster. A killed worker's incomplete file
  vanishes with it, so every file that is found is complete.
- A worker holds the file, with a shared `flock`, in its batches and while the board has the key.
- A node retains the unpickled value while any worker holds the file.
"""

from __future__ import annotations

import contextlib
import fcntl
import io
import os
import pickle
import weakref
from _queue import Empty, SimpleQueue  # gevent replaces that of `queue`
from collections.abc import Callable
from functools import partial
from posix import urandom
from typing import Any, NoReturn

from dsm_native._base.exit_steps import add_step
from dsm_native._base.files.descriptors import reopen_descriptor
from dsm_native._base.per_process import PerProcess, declare_lock
from dsm_native._base.retention import get_retained, retain
from dsm_native._base.threads import Thread
from dsm_native._cluster.cluster import Cluster
from dsm_native._native import steady_time as time
from dsm_native._native.arrays.files import OwnedDescriptor, read_available_bytes
from dsm_native._native.huge_pages import SharedMapping
from dsm_native._store import attached
from dsm_native._tasks.scheduling import garbage
from dsm_native._tasks.scheduling.broadcasts import map_file, retain_value
from dsm_native._tasks.shipping.packing import Parts, cut_pieces, unpack
from dsm_native._values.arrays.memory_files import create_memfd
from dsm_native.exceptions import UsageError
from dsm_native.scale._boards import Board
from dsm_native.scale._engines import Engine
from dsm_native.scale._messages import Stored
from dsm_native.scale._sources import PIECE_BYTES, Pieces, Source

FILE_PREFIX = "dsm-parcel-"
CHECK_S = 1.0  # between two checks that the scheduler still has a parcel
WAIT_S = 1.0  # the longest wait for withdrawals
LINGER_S = 1.0  # from a client's last withdrawal to the end of its thread

# ---- in the submitter ----------------------------------------------------------------------------


class Parcel:
    """A published value. It is withdrawn when this object is freed, or by `withdraw()`.

    Attributes:
        source: The argument that reaches a worker as the `Source` of the value.
        needs: The `Needs` of the value itself.
        unreported_bytes: Its size, until the report of a pool includes that.
    """

    def __init__(self, engine: Engine, parts: Parts, needs: Any) -> None:
        self.key, self.client, self.needs = urandom(16).hex(), engine.client, needs
        board, withdrawals = engine.board, _Withdrawals.expect(engine.client)
        finalizer = weakref.finalize(self, withdrawals.request, board, self.key)
        finalizer.atexit, self.withdraw = False, finalizer
        self.unreported_bytes = sum(map(len, parts))
        self.source = engine.publish(self.key, Pieces(cut_pieces(parts, PIECE_BYTES)))
        self._board, self._checked_at = board, time.monotonic()

    def is_published(self) -> bool:
        """Return False if the scheduler has dropped the value, as after a lost connection."""
        if time.monotonic() >= self._checked_at + CHECK_S:
            if not self._board.has(self.key):
                return False
            self._checked_at = time.monotonic()
        return True

    def __reduce__(self) -> NoReturn:
        raise UsageError(
            "cannot pickle the handle from HostsExecutor.broadcast(): it is valid only in the "
            "calls of a HostsExecutor with the same client; pass the value itself"
        )


class _Withdrawals:
    """Deletes the keys of one client's parcels, so that a lost client delays no other.

    A finalizer must not wait for the engine, in whose thread it may run. Nor may it cause a thread
    to start or exit: Python 3.11 may run it within `sys._current_frames`, which holds a lock that
    both need (gh-106883). The thread therefore starts with the first parcel, and outlasts the last.
    """

    def __init__(self, client_id: int) -> None:
        self.pending: set[str] = set()
        self._requests: SimpleQueue[tuple[Board, str]] = SimpleQueue()
        self._client_id, self._count, self._is_running = client_id, 0, False

    @staticmethod
    def expect(client: Any) -> _Withdrawals:
        """Return those of a client, prepared for one more call of `request`."""
        by_client = _withdrawals.get()
        with _changing.get():
            if (found := by_client.get(id(client))) is None:
                found = by_client[id(client)] = _Withdrawals(id(client))
            found._count += 1
            if not found._is_running:
                with contextlib.suppress(RuntimeError):  # the next parcel tries again
                    Thread(found._serve, name="dsm parcels", writes=False).start()
                    found._is_running = True
        return found

    def request(self, board: Board, key: str) -> None:
        """Have a key deleted. This is safe in a finalizer."""
        self.pending.add(key)
        self._requests.put((board, key))

    def _serve(self) -> None:
        while True:
            try:
                self._delete(*self._requests.get(timeout=None if self._count else LINGER_S))
            except Empty:
                with _changing.get():
                    if not self._count:
                        del _withdrawals.get()[self._client_id]
                        return

    def _delete(self, board: Board, key: str) -> None:
        with contextlib.suppress(Exception):  # the client has closed, which frees its parcels
            board.delete(key)
        self.pending.discard(key)
        with _changing.get():
            self._count -= 1


_withdrawals = PerProcess(dict[int, _Withdrawals])  # by the id of the client
_changing = declare_lock()


def await_withdrawals(client: Any = None) -> None:
    """Wait briefly for the withdrawals of a client that may close next, or for those of all.

    Dask warns of a request that the closing overtakes. Under Ray, a thread must have left the
    native code before the interpreter is finalized.
    """
    deadline = time.monotonic() + WAIT_S
    for client_id, withdrawals in _withdrawals.get().copy().items():
        if client is None or client_id == id(client):
            while withdrawals.pending and time.monotonic() < deadline:
                time.sleep(0.001)


add_step("parcels", await_withdrawals)


# ---- in a worker ---------------------------------------------------------------------------------


class HostCopy:
    """A worker's hold on its host's copy of a parcel."""

    def __init__(self, file: OwnedDescriptor) -> None:
        fcntl.flock(file.number, fcntl.LOCK_SH)
        self._file = file


_Holds = dict[str, HostCopy]  # those of one board, by key
_holds = PerProcess(dict[str, _Holds])  # by the name of the board


def hold_parcel(cluster: Cluster, board: Board, key: str, source: Source) -> HostCopy:
    """Return the host's copy of a parcel, and fetch it if the host has none."""
    if (copy := _holds.get().get(board.name, {}).get(key)) is not None:
        return copy
    with cluster.lock(f"\0parcel {key[:2]}"):  # parcels share a bounded number of locks
        file = _open_copy(cluster, key) or _create_copy(key, source)
    copy = HostCopy(file)
    with _changing.get():
        if (holds := _holds.get().get(board.name)) is None:
            holds = _holds.get()[board.name] = {}
            retain((HostCopy, id(holds)), holds, partial(_release_withdrawn, board, holds))
        return holds.setdefault(key, copy)


def _release_withdrawn(board: Board, holds: _Holds) -> bool:
    """Ask about all parcels at once, so that many of them delay no release."""
    released = set(holds.copy())
    with contextlib.suppress(Exception):  # the scheduler is gone, or cannot be reached
        released.difference_update(board.select([*released]))
    with _changing.get():
        for key in released:
            del holds[key]
        if not holds:
            del _holds.get()[board.name]
        return bool(holds)


def _create_copy(key: str, source: Source) -> OwnedDescriptor:
    if source.size > (available := read_available_bytes(source.size)):
        raise MemoryError(
            f"cannot store a value of {source.size:,} bytes on host {os.uname().nodename!r}: only "
            f"{available:,} bytes of memory are available; delete the handles of other "
            "broadcast values, or send a smaller one"
        )
    file: Any = OwnedDescriptor(create_memfd(FILE_PREFIX + key))
    try:
        os.ftruncate(file.number, source.size)
        for index, piece in enumerate(source):
            _write_piece(file.number, index * PIECE_BYTES, piece)
        complete: OwnedDescriptor = file
        return complete
    finally:
        file = None  # a traceback must not keep an incomplete file open


def _write_piece(descriptor: int, offset: int, piece: Parts) -> None:
    """Map only this piece, because Dask counts mapped pages against its worker's memory limit."""
    import numpy as np

    size = sum(map(len, piece))
    mapping: Any = SharedMapping(descriptor, size, offset)
    mapping.prefault(0, size)
    os.posix_fallocate(descriptor, offset, size)
    np.concatenate(piece, out=np.frombuffer(mapping, "u1", size))


def _open_copy(cluster: attached.ClusterLike, key: str) -> OwnedDescriptor | None:
    name = FILE_PREFIX + key
    for participant in reversed(cluster._handle.participants()):  # the workers are last
        folder, numbers = f"/proc/{participant['pid']}/fd", []
        with contextlib.suppress(*_UNREADABLE):
            numbers = os.listdir(folder)
        for number in reversed(numbers):
            with contextlib.suppress(*_UNREADABLE):
                opened = reopen_descriptor(
                    f"{folder}/{number}", os.O_RDONLY, lambda link: name in os.readlink(link)
                )
                if opened is not None:
                    return OwnedDescriptor(opened)
    return None


_UNREADABLE = (FileNotFoundError, ProcessLookupError, PermissionError)

# ---- on a node -----------------------------------------------------------------------------------


def load_shared(key: str) -> Any:
    """Return this node's value of a broadcast."""
    if known := get_retained(key):
        return known[0]
    file = _require_copy(key)
    return retain_value(key, map_file(file.number), partial(_is_held, file))


def retain_with_parcel(key: str, values: list[Any]) -> None:
    """Keep values alive on this node while the host has the parcel."""
    if not get_retained(name := (key, *map(id, values))):
        retain(name, values, partial(_is_held, _require_copy(key)))


def load_private(key: str) -> Any:
    """Return a new copy of a parcel's value. Its arrays share each page until they change it."""
    if (known := get_retained((load_private, key))) is None:
        file = _require_copy(key)
        known = retain((load_private, key), (file, garbage.Overdue()), partial(_is_held, file))
    view = map_file(known[0].number)
    known[1].add(view.obj)
    return unpack(view)


class _ReferringUnpickler(pickle.Unpickler):
    """Python 3.13.0 can set `persistent_load` only on an unpickler that has a dict."""


def load_stored(stored: Stored, resolve: Callable[[Any], Any] | None = None) -> Any:
    """Return a new copy of a value from a pool's `ValueStore`. `resolve` maps persistent ids."""
    buffers = []
    if stored.places:
        parcels = {key: load_private(key) for key in dict(stored.places)}
        buffers = [parcels[key][index] for key, index in stored.places]
    stream = stored.stream or buffers.pop(0)
    if resolve is None:
        return pickle.loads(stream, buffers=buffers)
    unpickler: Any = _ReferringUnpickler(io.BytesIO(stream), buffers=buffers)
    unpickler.persistent_load = resolve
    return unpickler.load()


def is_loaded(key: str) -> bool:
    """Return whether this node has loaded the parcel, and the host still holds it."""
    return bool(get_retained(key) or get_retained((load_private, key)))


def _require_copy(key: str) -> OwnedDescriptor:
    if (file := _open_copy(attached.require_own(), key)) is None:
        raise UsageError(
            "cannot open this host's copy of a value for the call: the worker's descriptors are "
            "not readable in /proc; run the worker and the host's cluster as the same user"
        )
    return file


def _is_held(file: OwnedDescriptor) -> bool:
    try:
        fcntl.flock(file.number, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    fcntl.flock(file.number, fcntl.LOCK_UN)
    return False
