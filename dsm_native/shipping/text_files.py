"""Reports writes to the in-memory copy that cloudpickle makes of a readable text file."""

from __future__ import annotations

import io
from typing import Any

import cloudpickle

from dsm_native._base.log import warn


class FileCopy(io.StringIO):
    """The contents of a file that its sender has open for both reading and writing."""

    def write(self, text: str, /) -> int:
        """Write to the copy, and log one warning."""
        warn(
            "this process has received an in-memory copy of the open file %r, so its writes do not "
            "reach that file; open the file in the task or in an initializer",
            self.name,
            once=("copy of a file", self.name),
        )
        return super().write(text)


def reduce_text_file(file: io.TextIOWrapper) -> Any:
    """Return cloudpickle's reduction, with a `FileCopy` if the file is writable."""
    reduction = cloudpickle.Pickler.dispatch_table[io.TextIOWrapper](file)
    if type(copy := reduction[1][0]) is io.StringIO and file.writable():
        return FileCopy, (), copy.__getstate__()
    return reduction
