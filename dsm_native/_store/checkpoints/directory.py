"""A checkpoint directory, which holds two generations and survives a kill at any step.

    00000007.full     a full checkpoint
    00000008.delta    the changes since the previous checkpoint
    00000008.json     the manifest: the files of checkpoint 8, oldest first, with their sizes
    *.unsaved         the permits of write-back caches (permits.py)
    *.obsolete        marks of their values that a restore must skip
    lock              locked with flock by the one process that writes to the directory

A checkpoint is written under a new name and synced. Renaming its manifest commits it. The files of
the two newest manifests are retained. If both are based on one full checkpoint, the newest manifest
with another base is retained too. All other files are removed after the commit.

A delta may be based on any file of the chain, and then replaces those after it. That keeps the
chain short without a full checkpoint.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import re
import stat
import threading
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Callable, Collection, Iterator
from dataclasses import asdict, dataclass
from typing import Any

from dsm_native._base.files.directory_lock import HOLDER, WRITER
from dsm_native._base.lifetime.unit import F_OFD_SETLK, file_lock, is_locked
from dsm_native._base.per_process import HandleSlot, PerProcess
from dsm_native._base.threads import sleep
from dsm_native._native import steady_time as time
from dsm_native._native.checkpoints.checkpoint import Cut, Extents, History
from dsm_native._native.checkpoints.frames import hash64
from dsm_native._native.cluster.file_holders import describe_holders
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import is_path, parse_path
from dsm_native._store.checkpoints import frames
from dsm_native._store.checkpoints.arrays import SavedArray
from dsm_native._store.checkpoints.checkpoint import (
    Before,
    CheckpointReport,
    is_unchanged,
    write_checkpoint,
)
from dsm_native._store.checkpoints.everything import INDEX, Summary, is_valid_summary
from dsm_native._store.checkpoints.file import CheckpointFile, create_file, write_all
from dsm_native._store.checkpoints.frames import (
    ARRAY,
    END,
    GENS,
    SUMMARY,
    TILES,
    FrameReader,
    begin_of,
    check_format,
)
from dsm_native._store.checkpoints.latest import Latest, is_schedule_directory, write_latest
from dsm_native._store.checkpoints.permits import PERMIT
from dsm_native.exceptions import CorruptError, LockTimeoutError, UsageError

GENERATIONS = 2
LOCK_POLL_S = 0.005
CHAIN_FILES = 16  # a full checkpoint follows this many files, or deltas of half its size
MERGED_CHAIN_FILES = 8  # the next delta replaces the last ones of this many
MANIFEST_BYTES_MAX = 1 << 20
MANIFEST = re.compile(r"(\d{8,})\.json")
CHECKPOINT_FILE = re.compile(r"\d{8,}\.(?:full|delta|json|json\.new)")
_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP)


@dataclass(frozen=True)
class ChainFile:
    """A manifest's entry for one file."""

    name: str
    bytes: int
    file: str
    state_offset: int


@dataclass(frozen=True)
class Manifest:
    """The files of one checkpoint, oldest first."""

    number: int
    cluster: str
    stripes: int
    files: tuple[ChainFile, ...]


# This process's history, and the files that were written with it. It is absent during a
# checkpoint, so a failure discards it.
_histories: HandleSlot[tuple[History, set[ChainFile]]] = HandleSlot()
_writers = PerProcess(set[int])  # the threads that are inside `writing`


def encode_manifest(manifest: Manifest) -> bytes:
    """Encode a manifest as one line of JSON and one line with its hash."""
    body = json.dumps({"format": frames.FORMAT} | asdict(manifest)).encode()
    return body + b"\n" + f"{hash64(body):016x}\n".encode()


def read_manifest(path: str) -> Manifest:
    """Read and verify a manifest, or raise CorruptError."""
    with open(path, "rb") as file:
        text = file.read(MANIFEST_BYTES_MAX + 1)
    body, _, check = text.partition(b"\n")
    if check != f"{hash64(body):016x}\n".encode():
        raise CorruptError(
            f"corrupt manifest {path}: checksum mismatch at offset {len(body):,}; use an earlier "
            "checkpoint or a backup"
        )
    try:
        content = json.loads(body)
        check_format(content["format"], path)  # first: a newer manifest may have other fields
        files = tuple(ChainFile(**entry) for entry in content["files"])
        names = all(
            CHECKPOINT_FILE.fullmatch(entry.name)
            and type(entry.bytes) is type(entry.state_offset) is int
            and 0 <= entry.state_offset <= entry.bytes
            and 0 <= int(entry.file, 16) < 1 << 64
            for entry in files
        )
        found = Manifest(content["number"], content["cluster"], content["stripes"], files)
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise CorruptError(
            f"corrupt manifest {path}: invalid content ({error!r}) at offset 0; use an earlier "
            "checkpoint or a backup"
        ) from None
    if type(found.number) is not int or os.path.basename(path) != f"{found.number:08d}.json":
        raise CorruptError(
            f"corrupt manifest {path}: it describes checkpoint number {found.number}, at offset "
            "0; restore the file's original name"
        )
    if not names or not files:
        raise CorruptError(
            f"corrupt manifest {path}: invalid list of files at offset 0; use an earlier "
            "checkpoint or a backup"
        )
    return found


def manifests(path: str) -> list[tuple[int, str]]:
    """Return (number, path) for each manifest in a directory, newest first."""
    found = []
    for name in os.listdir(path):
        match = MANIFEST.fullmatch(name)
        if match:
            found.append((int(match[1]), os.path.join(path, name)))
    return sorted(found, reverse=True)


def sync_directory(path: str) -> None:
    """Flush a directory's entries to the disk, if its file system supports that."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
    finally:
        os.close(descriptor)


def create_directory(path: str) -> None:
    """Create a directory and its missing parents, so that they survive a power failure."""
    missing, folder = [], os.path.abspath(path)
    while not os.path.exists(folder):
        missing.append(folder)
        folder = os.path.dirname(folder)
    os.makedirs(path, 0o700, exist_ok=True)
    for folder in missing:
        with contextlib.suppress(PermissionError):  # a parent may be writable but not readable
            sync_directory(os.path.dirname(folder))


def path_of(source: Any) -> str:
    """Convert a path argument to a string, or raise UsageError."""
    if not is_path(source):
        raise UsageError(
            f"a checkpoint must be a path or an object with write() or read(), not {source!r}"
        )
    return parse_path("the path of a checkpoint", source)


def _try_lock(path: str, descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError as error:
        if error.errno not in _NO_LOCKS:
            raise
        raise OSError(
            error.errno,
            f"the file system of {path} refuses locks ({error.strerror}); use another directory, "
            "or mount it with the option `flock` on Lustre or `local_lock=flock` on NFS",
        ) from None
    return True


def _unlock(descriptor: int) -> None:
    with contextlib.suppress(OSError):  # the file system may have no locks
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def check_locks(path: str) -> None:
    """Raise OSError, with the remedy, if a claimed directory cannot be locked by any process."""
    with open(os.path.join(path, "lock"), "r+b", 0) as file, _trying_lock(path, file.fileno()):
        pass


@contextlib.contextmanager
def _trying_lock(path: str, descriptor: int) -> Iterator[bool]:
    """Yield whether the file `lock` was free. A second lock distinguishes writers from backups."""
    with contextlib.ExitStack() as releasing:  # explicitly: a forked child shares the descriptors
        folder = None
        with contextlib.suppress(OSError):  # not every file system locks directories
            folder = os.open(path, os.O_DIRECTORY)
            releasing.callback(os.close, folder)
            file_lock(folder, F_OFD_SETLK, fcntl.F_RDLCK, WRITER)
            releasing.callback(file_lock, folder, F_OFD_SETLK, fcntl.F_UNLCK, WRITER)
        releasing.callback(_unlock, descriptor)
        is_free = _try_lock(path, descriptor)
        if is_free and folder is not None:
            with contextlib.suppress(OSError):
                file_lock(folder, F_OFD_SETLK, fcntl.F_RDLCK, HOLDER)
                releasing.callback(file_lock, folder, F_OFD_SETLK, fcntl.F_UNLCK, HOLDER)
        yield is_free


@contextlib.contextmanager
def locked(
    path: str, deadline: float, on_busy: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Lock the directory against all other writers. The kernel releases the lock after a kill."""
    descriptor = os.open(
        os.path.join(path, "lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600
    )
    try:
        while True:
            with _trying_lock(path, descriptor) as is_free:
                if is_free:
                    yield
                    return
            if time.monotonic() >= deadline:
                raise LockTimeoutError(
                    f"checkpoint timed out: another checkpoint is being written to {path}; "
                    "retry later, or pass a longer timeout"
                    + describe_holders(os.path.join(path, "lock"))
                )
            on_busy()
            sleep(LOCK_POLL_S)
    finally:
        os.close(descriptor)


def has_writer(path: str) -> bool:
    """Return whether a process may be inside `locked`."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as opened:
        folder = os.open(path, os.O_DIRECTORY)
        opened.callback(os.close, folder)
        return is_locked(folder, WRITER)
    return os.path.isdir(path)


def is_locked_by_backup(path: str) -> bool:
    """Return whether the directory's lock has a holder that writes no checkpoint."""
    with contextlib.suppress(OSError), open(os.path.join(path, "lock"), "r+b", 0) as file:
        without_writer = 0
        for _ in range(5):  # a writer may have just finished, or be trying the lock too
            with _trying_lock(path, file.fileno()) as is_free:
                if is_free:
                    return False
            without_writer += not has_writer(path)
            if without_writer == 3:
                return True
            sleep(LOCK_POLL_S / 10)
    return False


def valid_manifests(path: str) -> Iterator[Manifest]:
    """Yield the manifests that verify and whose files have the listed sizes, newest first.

    Raises:
        OSError: If a manifest or file cannot be checked.
    """
    for _, name in manifests(path):
        with contextlib.suppress(CorruptError, FileNotFoundError, IsADirectoryError):
            found = read_manifest(name)
            files = [(os.stat(os.path.join(path, one.name)), one.bytes) for one in found.files]
            if all(stat.S_ISREG(file.st_mode) and file.st_size == size for file, size in files):
                yield found


def read_header(path: str, manifest: Manifest) -> dict[str, Any]:
    """Read the header of a checkpoint's newest file."""
    name = os.path.join(path, manifest.files[-1].name)
    with open(name, "rb") as file:
        return begin_of(FrameReader(file.read, name))


def read_state(path: str, entry: ChainFile) -> Before:
    """Read the stripe generations and array versions from a file of a chain."""
    name = os.path.join(path, entry.name)
    words = bytearray()
    summary: Summary = {}
    versions: dict[int, bytearray] = {}
    arrays: dict[str, SavedArray] = {}
    descriptions: dict[int, dict[str, Any]] = {}
    with open(name, "rb", buffering=1 << 20) as file:
        file.seek(entry.state_offset)
        reader = FrameReader(file.read, name, entry.state_offset, int(entry.file, 16))
        for frame in reader.all():
            if frame.kind == GENS:
                words += frame.payload
            elif frame.kind == TILES:
                versions.setdefault(frame.subject, bytearray()).extend(frame.payload)
            elif frame.kind == SUMMARY:
                summary[frame.subject] = summary.get(frame.subject, b"") + frame.payload
            elif frame.kind == ARRAY:
                descriptions[frame.subject] = reader.text(frame)
            elif frame.kind != END:
                raise reader.damaged("unexpected frame among the state frames")
        for number, content in descriptions.items():
            label = reader.field(content, "name", str)
            build = reader.field(content, "build", int)
            arrays[label] = SavedArray(build, bytes(versions.get(number, b"")))
    return Before(int(entry.file, 16), bytes(words), arrays, summary)


def _find_chain(handle: Handle, cut: Cut, path: str) -> tuple[ChainFile, ...]:
    """Return the files of the newest checkpoint, if this cluster has written it."""
    with contextlib.suppress(OSError):
        last = next(valid_manifests(path), None)
        if last and (last.cluster, last.stripes) == (f"{cut.identity[0]:016x}", handle.stripes):
            return last.files
    return ()


def _read_base(path: str, files: tuple[ChainFile, ...], stripes: int) -> Before | None:
    """Return the state of a chain's last file, or None if no delta can be based on it."""
    with contextlib.suppress(CorruptError, OSError):
        before = read_state(path, files[-1]) if files else None
        if before and len(before.generations) == 8 * stripes:
            return before if is_valid_summary(before.summary, stripes) else None
    return None


@contextlib.contextmanager
def _opening_extents(path: str, files: tuple[ChainFile, ...], stripes: int) -> Iterator[Extents]:
    """Open the files of a base. If one is unreadable or has no index, the delta is only larger."""
    base = []
    with contextlib.ExitStack() as opened:
        with contextlib.suppress(CorruptError, OSError):
            for entry in reversed(files):
                index = read_state(path, entry).summary.get(INDEX, b"")
                descriptor = os.open(os.path.join(path, entry.name), os.O_RDONLY)
                opened.callback(os.close, descriptor)
                base.append((descriptor, int(entry.file, 16), index))
        yield Extents(stripes, base)


def _choose_base(files: tuple[ChainFile, ...]) -> tuple[ChainFile, ...]:
    """Return the start of the chain that the next delta continues."""
    if _is_full_due(files):
        return ()
    if len(files) < MERGED_CHAIN_FILES:
        return files
    # A delta is replaced once its successors have reached its size, so few changes are rewritten.
    count = len(files) - 2
    while count > 1 and files[count - 1].bytes <= sum(entry.bytes for entry in files[count:]):
        count -= 1
    return files[:count]


def _is_full_due(files: tuple[ChainFile, ...]) -> bool:
    changes = sum(entry.bytes for entry in files[1:])
    return not 0 < len(files) < CHAIN_FILES or changes > files[0].bytes // 2


def is_current(handle: Handle, cut: Cut, path: str, is_final: bool = False) -> bool:
    """Inside `writing`, return whether the cluster equals its newest checkpoint."""
    saved = _read_base(path, _find_chain(handle, cut, path), handle.stripes)
    return saved is not None and is_unchanged(handle, cut, saved, is_final)


def write_synced(descriptor: int, data: bytes) -> None:
    """Write to a file, flush it to the disk, and close it."""
    try:
        write_all(descriptor, data)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def commit(path: str, manifest: Manifest, user: int = 0) -> None:
    """Write the manifest of a checkpoint whose files are on the disk."""
    final = os.path.join(path, f"{manifest.number:08d}.json")
    data = encode_manifest(manifest)
    write_synced(create_file(final + ".new", user), data)
    os.rename(final + ".new", final)
    sync_directory(path)


def retained_names(path: str) -> set[str]:
    """Return the names of the files to retain.

    These belong to the two newest valid manifests. If both share a full checkpoint, the newest
    manifest with another base is added, so that one corrupt file cannot destroy all checkpoints.
    """
    retained: set[str] = set()
    bases: set[str] = set()
    generations = 0
    for manifest in valid_manifests(path):
        files = [entry.name for entry in manifest.files]
        if generations >= GENERATIONS and files[0] in bases:
            continue
        generations += 1
        bases.add(files[0])
        retained.update(files, [f"{manifest.number:08d}.json"])
        if generations >= GENERATIONS and len(bases) > 1:
            break  # do not read older manifests, which may be unreadable
    return retained


def sweep(path: str, spared: Collection[str] = ()) -> None:
    """Remove obsolete files. Remove nothing if the manifests cannot be read."""
    try:
        retained = retained_names(path).union(spared)
    except OSError:
        return
    # Remove manifests first, so that none refers to a missing file.
    for name in sorted(os.listdir(path), key=lambda name: (not MANIFEST.fullmatch(name), name)):
        subject = permit[1] if (permit := PERMIT.fullmatch(name)) else name
        if CHECKPOINT_FILE.fullmatch(subject) and subject not in retained:
            with contextlib.suppress(OSError):  # the checkpoint is committed, so ignore failures
                os.unlink(os.path.join(path, name))


@contextlib.contextmanager
def writing(handle: Handle, path: str, timeout: float | None) -> Iterator[Cut]:
    """Exclude other checkpoints of the cluster, and other writers of the directory."""
    deadline = time.monotonic() + (handle.lock_timeout if timeout is None else timeout)
    if os.path.exists(path) and not os.path.isdir(path):
        raise UsageError(
            f"cannot write a checkpoint to {path!r}: it is not a directory; pass a directory or "
            "an open file"
        )
    cut = Cut(handle)
    writers, caller = _writers.get(), threading.get_ident()

    def pause() -> None:  # an exit may need the cut meanwhile (pending.py)
        if is_locked_by_backup(path):
            cut.end()
            while time.monotonic() < deadline and is_locked_by_backup(path):
                sleep(LOCK_POLL_S)
            cut.begin(max(deadline - time.monotonic(), LOCK_POLL_S))

    cut.begin(timeout)
    try:
        writers.add(caller)
        create_directory(path)
        with locked(path, deadline, pause):
            yield cut
    finally:
        writers.discard(caller)
        cut.end()


def is_caller_writing() -> bool:
    """Return whether the caller has interrupted a checkpoint, as a signal handler can."""
    return threading.get_ident() in _writers.get()


def _refuse_newer_format(path: str) -> None:
    """Raise NewerFormatError rather than replace the checkpoints of a newer release."""
    for _, name in manifests(path):
        with contextlib.suppress(CorruptError, OSError):
            read_manifest(name)


def write_generation(
    handle: Handle,
    cut: Cut,
    path: str,
    full: bool,
    is_final: bool = False,
    user: int = 0,
    check: Callable[[], None] = lambda: None,
    home: str | None = None,
) -> tuple[Manifest, CheckpointReport]:
    """Write and commit the next checkpoint, inside `writing`. No earlier one is removed.

    Its files belong to `user` from the start, whose processes read them without the lock.
    `check` runs before the commit, and may raise an error to prevent it. `home` is the directory
    to which the caller moves a scheduled checkpoint, and "" for an explicit one.
    """
    _refuse_newer_format(path)
    cluster = f"{cut.identity[0]:016x}"
    history, own = _histories.pop(handle) or (None, set())
    files = () if full else _choose_base(_find_chain(handle, cut, path))
    before = None if _is_full_due(files) else _read_base(path, files, handle.stripes)
    files = files if before else ()
    if history is None or not (files and files[-1] in own):
        history, own = History(handle.stripes), set()
    number = 1 + max([number for number, _ in manifests(path)], default=0)
    name = f"{number:08d}.{'delta' if before else 'full'}"
    file = CheckpointFile(target := os.path.join(path, name), user)
    try:
        with _opening_extents(path, files, handle.stripes) as extents:
            written, state_offset, report = write_checkpoint(
                handle, cut, file.write, before, number, True, history, is_final, extents,
                "" if home == "" else os.path.join(home or path, name),
            )  # fmt: skip
        cut.end()  # release the snapshot before the slow sync
        file.sync()
        check()
    except BaseException:  # remove the partial file, which may have filled the disk
        with contextlib.suppress(OSError):
            os.unlink(target)
        raise
    finally:
        file.close()
    sync_directory(path)
    entry = ChainFile(name, report.bytes, f"{written:016x}", state_offset)
    manifest = Manifest(number, cluster, handle.stripes, (*files, entry))
    commit(path, manifest, user)
    if is_schedule_directory(handle.descriptor, path):
        write_latest(handle.descriptor, Latest(number, written, time.monotonic()))
    _histories.set(handle, (history, own.intersection(files) | {entry}))
    return manifest, report
