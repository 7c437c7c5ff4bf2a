"""Protects backups and the checkpoints of other clusters from a cluster's periodic checkpoints.

A cluster may replace the checkpoints that it wrote, the one that it was restored from, and the
predecessors of that one. Any others move to `set-aside/<number>-<cluster>/`, which is a checkpoint
directory itself. The caller holds the lock of the directory.

A set is complete on disk before its first manifest leaves the directory, and its newest manifest
leaves last. After a kill, the next periodic checkpoint therefore repeats the move.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections import defaultdict
from pathlib import Path

from dsm_native._base.log import warn
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.checkpoints.checkpoint import Cut
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.checkpoints.directory import (
    CHECKPOINT_FILE,
    GENERATIONS,
    MANIFEST,
    Manifest,
    manifests,
    read_header,
    read_manifest,
    retained_names,
    sweep,
    sync_directory,
    valid_manifests,
)
from dsm_native._store.checkpoints.listing import list_files
from dsm_native._store.checkpoints.ownership import (
    SET_ASIDE,
    create_for_user,
    normalize_name,
    pass_to_user,
    read_newest,
    read_writer,
)
from dsm_native._store.sync.atomics import Counter
from dsm_native.exceptions import CorruptError, DSMError

_UNREADABLE = "unreadable"  # in place of the cluster of a manifest
_SET = re.compile(rf"\d{{8,}}-(?:[0-9a-f]{{16}}|{_UNREADABLE})")
_SOURCE = OWN_REGIONS + "restored from"  # a counter: 63 bits of the identity of a checkpoint's file
_ADVICE = ". To start from the newest checkpoint, pass restore=True to open()"


def record_source(handle: Handle, file: int) -> None:
    """Record the newest file of the checkpoint from which a new cluster is filled."""
    Counter(handle, _SOURCE).reset(file >> 1)


def has_unrestored(handle: Handle, path: str) -> bool:
    """Return whether the newest checkpoint is neither this cluster's own nor its source."""
    with contextlib.suppress(OSError):
        if newest := next(valid_manifests(path), None):
            is_own = newest.cluster == f"{Cut(handle).identity[0]:016x}"
            return not is_own and not _is_source(handle, newest)
    return False


def is_from_same_data(handle: Handle, path: str) -> bool:
    """Return whether the cluster was restored from any checkpoint of the directory's cluster."""
    return bool(_read_source(handle)) and read_newest(path).get("seed") == Cut(handle).identity[1]


def set_all_aside(handle: Handle, path: str) -> None:
    """Set aside the contents of a directory that was replaced while its cluster was in use."""
    names = list_files(path)
    target = _move(handle, path, _name_set(path, names), names)
    for name in filter(lambda name: (target / name).exists(), names):
        Path(path, name).unlink(missing_ok=True)
    warn(
        "%s was replaced while cluster %r was in use, so its checkpoints were moved to %s; to "
        "restore a backup, stop the service before you put it in place",
        path, handle.name, target,
    )  # fmt: skip
    prune_sets(handle.name, path)


def set_strays_aside(handle: Handle, path: str) -> None:
    """Set aside older checkpoints of the cluster that were copied among its current ones."""
    if strays := find_strays(path):
        names = {entry.name for one in strays for entry in one.files}
        names.update(f"{one.number:08d}.json" for one in strays)
        target = _move(handle, path, strays[0].files[-1].file, names)
        warn(
            "cluster %r does not use some checkpoints in %s, so they were moved to %s; if they "
            "are a backup to restore, stop the service and replace the whole directory",
            handle.name, path, target,
        )  # fmt: skip
        prune_sets(handle.name, path)


def find_strays(path: str) -> list[Manifest]:
    """Return the cluster's checkpoints that its last save would have removed, newest first."""
    if len(manifests(path)) <= GENERATIONS or not (found := list(valid_manifests(path))):
        return []
    expected = retained_names(path)
    strays = [one for one in found if f"{one.number:08d}.json" not in expected]
    if strays and strays[0].number >= found[0].number - GENERATIONS:
        return []  # the writer was killed after its commit, or is still at work
    return [one for one in strays if _are_related(path, one, found[0])]


def _name_set(path: str, names: set[str]) -> str:
    """Return a name that differs between two sets, and stays if a move is repeated."""
    with contextlib.suppress(CorruptError, OSError):
        return read_manifest(os.path.join(path, max(names, key=_order))).files[-1].file
    return _UNREADABLE


def _order(name: str) -> tuple[int, bool]:
    return int(name.partition(".")[0]), name.endswith(".json")


def sweep_own(handle: Handle, path: str, newest: Manifest) -> None:
    """Set aside the checkpoints of other clusters, and remove the obsolete ones of this cluster."""
    foreign = _find_foreign(handle, path, newest)
    try:
        for cluster in list(foreign):
            target = _move(handle, path, cluster, foreign[cluster])
            del foreign[cluster]
            warn(
                "cluster %r found checkpoints in %s from which it was not restored, so they "
                "were moved to %s; to get their data back, run `dsm restore %s NAME`%s",
                handle.name, path, target, target, "" if _read_source(handle) else _ADVICE,
            )  # fmt: skip
            prune_sets(handle.name, path)
    finally:
        sweep(path, spared=set().union(*foreign.values()))


def _find_foreign(handle: Handle, path: str, newest: Manifest) -> dict[str, set[str]]:
    """Return the names of the files to set aside, by cluster, starting with the oldest."""
    foreign: dict[str, set[str]] = defaultdict(set)
    precedes_source = False
    for number, file in manifests(path):
        try:
            manifest = read_manifest(file)
        except (CorruptError, PermissionError):  # it may refer to any earlier file
            files = (name for name in os.listdir(path) if CHECKPOINT_FILE.fullmatch(name))
            data = (name for name in files if name.endswith((".full", ".delta")))
            names = [name for name in data if int(name.partition(".")[0]) <= number]
            foreign[_UNREADABLE].update(names, [os.path.basename(file)])
            continue
        except IsADirectoryError:
            continue
        if manifest.cluster == newest.cluster:
            continue
        precedes_source = precedes_source or _is_source(handle, manifest)
        if not (precedes_source and _are_related(path, manifest, newest)):
            cluster = manifest.cluster if _SET.fullmatch(f"{0:08}-{manifest.cluster}") else None
            names = [entry.name for entry in manifest.files]
            foreign[cluster or _UNREADABLE].update(names, [os.path.basename(file)])
    return dict(reversed(foreign.items()))


def _read_source(handle: Handle) -> int | None:
    with contextlib.suppress(DSMError):  # a full store cannot create the counter
        return Counter(handle, _SOURCE).get()
    return None


def _is_source(handle: Handle, manifest: Manifest) -> bool:
    return _read_source(handle) == int(manifest.files[-1].file, 16) >> 1


def _are_related(path: str, one: Manifest, other: Manifest) -> bool:
    """A restored cluster inherits the random hash seed. With a new name, it is another cluster."""
    with contextlib.suppress(CorruptError, OSError):
        headers = read_header(path, one), read_header(path, other)
        names = {normalize_name(header.get("name", "")) for header in headers} - {""}
        return len(names) < 2 and headers[0]["seed"] == headers[1]["seed"]
    return False


def _move(handle: Handle, path: str, cluster: str, names: set[str]) -> Path:
    """Move manifests to a new set. Their files stay too, because other manifests may list them."""
    listings = sorted(filter(MANIFEST.fullmatch, names))
    target = Path(path, SET_ASIDE, f"{_order(max(names, key=_order))[0]:08d}-{cluster}")
    create_for_user(handle, path, str(target))
    for name in [*names.difference(listings), *listings]:
        if Path(path, name).is_file():
            _link_or_copy(Path(path, name), target / name)
    pass_to_user(handle, path, str(target))  # copies, unlike links, belong to the caller
    sync_directory(str(target))
    for name in listings:
        Path(path, name).unlink()
    return target


def _link_or_copy(source: Path, target: Path) -> None:
    target.unlink(missing_ok=True)  # from a killed attempt
    try:
        os.link(source, target)
    except OSError:  # some file systems have no hard links
        target.touch(0o600)
        shutil.copyfile(source, target)
        with target.open("rb") as file:
            os.fsync(file)


def prune_sets(name: str, path: str) -> None:
    """Retain the two newest sets, the largest one, and the two with the largest single files.

    The total alone would prefer several generations of an empty cluster to one of a small cluster.
    The sets of clusters with another name are all retained.
    """
    name, folder = normalize_name(name), Path(path, SET_ASIDE)
    sets = [one for one in folder.glob("*") if _SET.fullmatch(one.name) and not one.is_symlink()]
    sets = [one for one in sets if read_writer(str(one)) in ("", name)]
    sets.sort(key=lambda one: (one.stat().st_mtime_ns, one.name))
    files = {
        one: [file for file in one.iterdir() if CHECKPOINT_FILE.fullmatch(file.name)]
        for one in sets
    }
    sizes = {one: [file.stat().st_size for file in files[one]] for one in sets if files[one]}
    by_total = sorted(sizes, key=lambda one: -sum(sizes[one]))
    by_file = sorted(sizes, key=lambda one: -max(sizes[one]))
    for one in sizes.keys() - {*list(sizes)[-2:], *by_total[:1], *by_file[:2]}:
        for file in files[one]:
            file.unlink()
        with contextlib.suppress(OSError):  # the user has stored other files there
            one.rmdir()
        warn("removed the checkpoints in %s, because larger and newer ones are set aside", one)
