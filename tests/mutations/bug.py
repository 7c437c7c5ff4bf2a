"""The definition of one mutation: a small text replacement in one C, Cython or Python file."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple


class Bug(NamedTuple):
    """A replacement of `old`, which must occur exactly once in `file`, by `new`.

    `area` selects the tests that must fail (`areas.py`). A Python or Cython `file` is relative to
    dsm_native. A C file is relative to csrc, or to csrc/proto if it names no folder.
    """

    name: str
    area: str
    file: str
    old: str
    new: str

    @property
    def path(self) -> Path:
        """The path of the file, relative to the checkout."""
        if not self.file.endswith((".c", ".h")):
            return Path("dsm_native", self.file)
        return Path("csrc", self.file if "/" in self.file else f"proto/{self.file}")

    def mutate(self, root: Path) -> str:
        """Return the text of the file in that checkout, with the bug."""
        text = (root / self.path).read_text()
        if text.count(self.old) != 1:
            raise ValueError(
                f"cannot plant {self.name!r}: {self.path} contains the text to replace "
                f"{text.count(self.old)} times instead of once; adapt the bug in tests/mutations"
            )
        return text.replace(self.old, self.new)
