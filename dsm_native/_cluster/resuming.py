"""Creates the cluster of `open(restore=True)` from the newest good checkpoint.

The cluster stays hidden until it is complete, so other processes wait. If its creator is killed,
one of them removes the remains and starts over (csrc/node/cluster.h). No checkpoint in the
directory is changed, but one that has lost its manifest gets it back.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator
from posix import urandom
from typing import Any

from dsm_native._base.log import warn
from dsm_native._cluster.cluster import fill_hidden
from dsm_native._cluster.restore import Loader
from dsm_native._cluster.settings import ClusterSettings
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.budget import UNLIMITED, Budget, lend_margin
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.checkpoints.chain import describe_time, opened
from dsm_native._store.checkpoints.directory import Manifest, commit, locked, valid_manifests
from dsm_native._store.checkpoints.latest import Latest, write_latest
from dsm_native._store.checkpoints.listing import Listed, is_empty, list_checkpoints, list_files
from dsm_native._store.checkpoints.ownership import (
    find_recipient,
    is_claimed_by_other,
    pass_to_user,
)
from dsm_native._store.checkpoints.pending import find_pending, identify_base
from dsm_native._store.checkpoints.request import SavingRequest
from dsm_native._store.checkpoints.schedule import record_checkpoint
from dsm_native._store.checkpoints.set_aside import record_source
from dsm_native._store.health.log import INFO, get_logger
from dsm_native._store.sync.channel_numbers import resume_log, start_log
from dsm_native.exceptions import ClusterExistsError, CorruptError, StoreFullError, UsageError


def create_restored(request: SavingRequest, settings: ClusterSettings) -> Handle:
    """Create an ownerless cluster with the data in the requested directory.

    Raises:
        ClusterExistsError: If another process was first. The caller must try again.
        CorruptError: If the directory has checkpoints, but none can be read.
        StoreFullError: If the data does not fit.
    """
    try:
        return _create_from_newest(request, settings)
    except StoreFullError:
        if Budget().limit == UNLIMITED:
            raise
    # A service that has filled its memory limit must start again, and loading takes memory too.
    # The first attempt leaves the margin alone, because cache entries would fill it.
    try:
        lend_margin(True)
        return _create_from_newest(request, settings)
    finally:
        lend_margin(False)


class _Creator:
    """Creates a cluster from a directory, unless that changes meanwhile."""

    def __init__(self, request: SavingRequest, settings: ClusterSettings) -> None:
        self._request, self._settings = request, settings
        self.target = request.choose_directory()
        self.path = self.target if find_pending(self.target) else request.choose_source(self.target)
        _require_directory(self.path)
        self._files = list_files(self.path)

    def _require_unchanged(self) -> None:
        if list_files(self.path) != self._files:  # a whole cluster may have come, saved and gone
            raise ClusterExistsError(
                f"cannot restore cluster {self._request.name!r}: another cluster is writing to "
                f"{self.path}; give each cluster its own checkpoint_path"
            )

    def create(
        self, loader: Loader | None = None, listed: Listed | None = None, file: int = 0
    ) -> Handle:
        """Create the cluster. `listed` and `file` name the checkpoint that it continues."""
        request, settings, target = self._request, self._settings, self.target

        def fill(handle: Handle) -> None:
            request.occupy(handle, target)
            self._require_unchanged()
            if loader:
                loader.fill(handle)
                record_checkpoint(handle, loader.header.get("taken_at", 0))
                resume_log(handle, target, loader.header.get("channel_log"))
            if loader and listed:
                if listed.found and self.path == target:
                    _commit_found(handle, target, listed.found)
                record_source(handle, file)
                write_latest(handle.descriptor, Latest(listed.number, file))
            request.store(handle, target)
            if is_claimed_by_other(request.name, target):
                raise ClusterExistsError(
                    f"cannot create cluster {request.name!r}: another cluster has claimed "
                    f"{target}; give each cluster its own directory"
                )
            if not loader:
                start_log(handle, target, request.is_data_dir)

        chosen = settings.with_saved_stripes(loader.header["stripes"]) if loader else settings
        seed = loader.header["seed"] if loader else int.from_bytes(urandom(8)) | 1
        handle = chosen.create(request.name, owned=False, hash_seed=seed)
        fill_hidden(handle, fill)
        return handle

    def create_from_pending(self, pending: str) -> Handle:
        """Load the pending checkpoint, which counts as its base with unsaved writes."""
        base = next(valid_manifests(self.path), None)
        listed = Listed(base.number, self.path) if base else None
        try:
            with opened(pending) as readers:
                loader = Loader(readers)
                handle = self.create(loader, listed, identify_base(self.path))
        except (CorruptError, FileNotFoundError, UsageError):
            self._require_unchanged()  # a save to the directory removes the pending files
            raise
        _report_restore(self._request.name, self.path, loader.header)
        return handle


def _create_from_newest(request: SavingRequest, settings: ClusterSettings) -> Handle:
    creator = _Creator(request, settings)
    name, path = request.name, creator.path
    errors: list[Exception] = []
    if pending := find_pending(path):
        with _collecting_corruption(errors):
            return creator.create_from_pending(pending)
    elif is_empty(path):
        return creator.create()
    for skip, listed in enumerate(list_checkpoints(path)):
        with _collecting_corruption(errors), opened(path, skip) as readers:
            handle = creator.create(loader := Loader(readers), listed, readers[0].file)
            _report_restore(name, path, loader.header)
            if errors and not listed.found:
                warn(
                    "cluster %r was restored from the older checkpoint %s, so writes after %s are "
                    "missing: %s",
                    name, readers[0].name, describe_time(loader.header), errors[0],
                )  # fmt: skip
            return handle
    raise CorruptError(
        f"cannot restore cluster {name!r}: no checkpoint in {path} can be read "
        f"({errors[0] if errors else 'none is complete'}); replace the directory with a "
        "backup, or move it away to start empty"
    )


def _require_directory(path: str) -> None:
    try:
        with contextlib.suppress(FileNotFoundError):
            os.stat(os.path.join(path, ""))
    except NotADirectoryError:
        raise UsageError(
            f"cannot restore from {path!r}: checkpoint_path must be a directory"
        ) from None


def _commit_found(handle: Handle, path: str, manifest: Manifest) -> None:
    """Give a restored checkpoint its missing manifest, or the next save could overwrite it."""
    try:
        with locked(path, time.monotonic() + handle.lock_timeout):
            commit(path, manifest, find_recipient(handle, path))
            pass_to_user(handle, path)
    except OSError as error:  # `SavingRequest.store` reports it
        if error.errno not in (errno.EROFS, errno.EACCES):
            raise


def _report_restore(name: str, path: str, state: dict[str, Any]) -> None:
    if logger := get_logger(INFO):
        logger.info(
            "cluster %r starts with the state of %s in %s", name, describe_time(state), path
        )


@contextlib.contextmanager
def _collecting_corruption(errors: list[Exception]) -> Iterator[None]:
    """Other errors, such as a denied permission, have a remedy that loses no write."""
    try:
        yield
    except CorruptError as error:
        errors.append(error)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        errors.append(error)
