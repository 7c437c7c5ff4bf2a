"""Detects that this process may have newer code than the nodes that have run its tasks.

A false alarm only makes those nodes compare their modules with the files again (releases.py). A
reloaded module is outdated there even if its file is unchanged, because its top level may read
variables or other files.
"""

from __future__ import annotations

import contextlib
import posix
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from dsm_native._native import steady_time as time
from dsm_native._native.tasks.worker_channel import find_last_import

TIMESTAMP_SLACK_NS = 2_000_000_000  # a file system's clock can be coarse


def find_autoreloading_shell() -> Any:
    """Return IPython's shell if `%autoreload` is loaded, which patches modules before a cell."""
    if "IPython.extensions.autoreload" not in sys.modules:
        return None
    return sys.modules["IPython"].get_ipython()


def _list_specs() -> dict[str, Any]:
    """Omit the modules without a spec, such as a test's stubs, because no import has run them."""
    return {
        name: spec
        for name, one in sys.modules.copy().items()
        if issubclass(type(one), ModuleType)
        and (spec := object.__getattribute__(one, "__dict__").get("__spec__"))  # loads no lazy one
    }


class Imports:
    """This process's modules, since the nodes were last asked to compare theirs.

    Attributes:
        reloads: By module, the monotonic time at which its latest reload was noticed.
    """

    def __init__(self, earlier: Imports | None) -> None:
        now_ns = time.monotonic_ns()
        self._since_ns = time.read_boot_date_ns() + now_ns - TIMESTAMP_SLACK_NS
        self._last_import, self._specs = find_last_import(), _list_specs()
        self._cell = self._count_cells()
        self.reloads: dict[str, int] = {}
        if earlier is not None:
            old, new = earlier._specs, self._specs
            names = [name for name, spec in new.items() if spec is not old.get(name, spec)]
            self.reloads, self._specs = earlier.reloads | dict.fromkeys(names, now_ns), old | new

    @staticmethod
    def _count_cells() -> int:
        return getattr(find_autoreloading_shell(), "execution_count", 0)

    def has_new_code(self) -> bool:
        """Return whether a module was reloaded, or was first imported after an edit."""
        if self._cell != self._count_cells():
            return True
        if (last_import := find_last_import()) is self._last_import:
            return False
        specs = _list_specs()
        for name, spec in specs.items():
            if spec is not self._specs.get(name) and (name in self._specs or self._is_edited(spec)):
                return True
        self._last_import, self._specs = last_import, self._specs | specs
        return False

    def _is_edited(self, spec: object) -> bool:
        if isinstance(spec, ModuleSpec) and spec.has_location:
            with contextlib.suppress(OSError):  # it is in an archive
                return posix.stat(spec.origin or "").st_ctime_ns >= self._since_ns
        return False
