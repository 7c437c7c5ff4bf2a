"""The definition of one mutation: a small text replacement in one file of csrc."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import NamedTuple


class Bug(NamedTuple):
    """A replacement of `old`, which must occur exactly once in `file`, by `new`.

    `face` selects the tests that must fail. It is "engine", or the name of the binding of a
    protocol core. In the second case, `file` is relative to csrc/proto.
    """

    name: str
    face: str
    file: str
    old: str
    new: str

    @property
    def path(self) -> str:
        """The path of the file, relative to csrc."""
        return self.file if "/" in self.file else f"proto/{self.file}"

    def plant(self, clean: Path, name: str) -> Path:
        """Copy the built tree, apply the bug, and return the copy without rebuilding it."""
        tree = clean.parent / name
        shutil.rmtree(tree, ignore_errors=True)
        shutil.copytree(clean, tree)
        place = tree / "csrc" / self.path
        text = place.read_text()
        if text.count(self.old) != 1:
            raise SystemExit(
                f"{self.name}: {self.file} contains the text to replace {text.count(self.old)}"
                " times instead of once"
            )
        place.write_text(text.replace(self.old, self.new))
        return tree
