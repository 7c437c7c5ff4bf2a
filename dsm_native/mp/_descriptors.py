"""File descriptors that child processes inherit with every start method."""

from __future__ import annotations

import os
from multiprocessing import context, reduction

from dsm_native._base.standard_streams import move_above_streams

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


class Descriptor:
    """Owns a descriptor. It can be pickled only as an argument of a starting process."""

    _number = -1

    def __init__(self, number: int) -> None:
        self._number = move_above_streams(number)

    def fileno(self) -> int:
        """Return the descriptor, or -1 if it is closed."""
        return self._number

    def close(self, _close: Any = os.close) -> None:
        """Close the descriptor if it is open."""
        number, self._number = self._number, -1
        if number >= 0:
            _close(number)

    __del__ = close

    def __reduce__(self) -> tuple[Any, ...]:
        context.assert_spawning(self)
        return _adopt, (reduction.DupFd(self._number),)


def _adopt(duplicate: Any) -> Descriptor:
    number = duplicate.detach()
    os.set_inheritable(number, False)
    return Descriptor(number)
