"""Verifies each copy of a frozen file once.

A copy is known by its stamp, as a source is (sources.py). A file that is quick to hash gets no
stored proof, so each process verifies it once. Any thread may call these functions.
"""

from __future__ import annotations

from dsm_native._values.frozen.file_format import FrozenFile
from dsm_native._values.frozen.proofs import Proofs, hash_fields
from dsm_native._values.frozen.sources import UNPROVEN_BYTES_MAX, Source

_KNOWN_MAX = 4096

_known: set[tuple[int, ...]] = set()  # the hash and the stamp of each intact copy


def verify_once(file: FrozenFile, is_intact: bool = False) -> None:
    """Raise CorruptError unless all bytes are as they were written. The writer knows that."""
    status = file.status
    if (key := (file.code, status.st_ino, status.st_mtime_ns, status.st_ctime_ns)) in _known:
        return
    is_large = status.st_size > UNPROVEN_BYTES_MAX
    proofs, proof = Proofs(file.location), hash_fields("intact", *key)
    if not (is_large and proofs.has(proof)):
        is_settled = Source(file.location, status).settle(may_wait=is_large)
        if not is_intact:
            file.verify()
        if not is_settled:
            return
        if is_large:
            proofs.add(proof)
            proofs.save(file.count_sources())
    if len(_known) >= _KNOWN_MAX:
        _known.clear()
    _known.add(key)
