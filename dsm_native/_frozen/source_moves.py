"""Distinguishes a source that has moved from a project that has moved.

A *shift* is what remains of an old and a new path without their common end. All files in a moved
directory have the same shift.
"""

from __future__ import annotations

import os
import sys

Move = tuple[str, str]  # the normalized, absolute paths at the build and now


def find_moved(home: Move, sources: list[Move]) -> str | None:
    """Return the new path of a source that has left its place. `home` holds the frozen file."""
    main = os.path.abspath(getattr(sys.modules.get("__main__"), "__file__", None) or "/")
    shifts = {move: _find_shift(*move) for move in sources}
    code = {move for move in sources if move[1].endswith(".py") or move[1] == main}
    data = shifts.keys() - code
    homes = {home}
    if len({shifts[move] for move in code}) == 1:  # a program may be installed apart from its data
        homes |= {(os.path.dirname(old), os.path.dirname(new)) for old, new in code}
    allowed = {("", ""), *(_find_shift(*move) for move in homes)}
    if len(common := {shifts[move] for move in data}) == 1 and not any(
        _is_below(min(data), folder) for folder in homes
    ):
        allowed |= common  # data outside the project has moved as a whole
    present = {new for _, new in sources}
    trees = tuple(f"{old}/" for old, _ in {_find_shift(*home), *shifts.values()} if old)
    for (old, new), shift in shifts.items():
        if shift in allowed or all(map(_is_temporary, shift)) or _follows_tmpdir(old, new):
            continue
        # Within a copied tree, the old path belongs to the original and proves nothing.
        if old not in present and os.path.exists(old) and not shift[0].startswith(trees):
            continue
        if _resolve_folder(old) != _resolve_folder(new):
            return new
    return None


def _is_temporary(folder: str) -> bool:
    """Return whether a folder has the default place or name of `tempfile` or `mktemp`."""
    parent, name = os.path.split(folder)
    roots = "/tmp", "/var/tmp", "/dev/shm", os.path.abspath(os.environ.get("TMPDIR") or "/tmp")
    return parent in roots or (name.startswith("tmp") and len(name) >= len("tmp12345678"))


def _follows_tmpdir(old: str, new: str) -> bool:
    """Return whether a source has the path in `$TMPDIR` that it had in another directory."""
    folder = os.environ.get("TMPDIR") or "/tmp"
    return any(
        f"{new}/".startswith(f"{root}/")
        and not old.startswith(f"{root}/")
        and old.endswith(new.removeprefix(root))
        for root in (os.path.abspath(folder), os.path.realpath(folder))
    )


def _find_shift(old: str, new: str) -> Move:
    before, after = old.rstrip("/").split("/"), new.rstrip("/").split("/")
    while before and after and before[-1] == after[-1]:
        del before[-1], after[-1]
    return "/".join(before), "/".join(after)


def _is_below(move: Move, folder: Move) -> bool:
    return move[0].startswith(f"{folder[0]}/") and move[1].startswith(f"{folder[1]}/")


def _resolve_folder(path: str) -> str:
    """Two programs may reach one folder through different links."""
    return os.path.realpath(path if os.path.isdir(path) else os.path.dirname(path))
