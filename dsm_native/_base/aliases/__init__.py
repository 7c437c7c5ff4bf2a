"""Permanent, silent aliases for everything that a release named differently.

`modules.py` lists former module paths, and `names.py` lists former members, keywords and string
values. Entries are never removed. `docs/upgrading.md` lists the aliases for users.

`modules.py` is imported at once. A finder holds the global import lock, so it must not import.
"""

import sys

import dsm_native._native  # noqa: F401 - the finder of the bindings must precede the one below
from dsm_native._base.aliases.modules import MODULES, PACKAGES, resolve

TYPE_CHECKING = False  # importing `typing` would cost more than the rest of this file
if TYPE_CHECKING:
    from collections.abc import Callable
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any

# Keys of `stats()["recovery"]` that count work the engine no longer does.
RETIRED_COUNTERS = {"array_scrub_rounds": 0, "array_scrubbed_bytes": 0}

# Former class names, and the current ones. They are found wherever the current name is.
CLASSES = {
    "AgreedRegion": "ConsensusRegion",
    "AgreedTransaction": "ConsensusTransaction",
    "AgreedView": "ConsensusView",
    "AgreementStatus": "ConsensusStatus",
    "PassedMessage": "TracedMessage",
}


def forward(module: str) -> "Callable[[str], Any]":
    """Return a module-level `__getattr__` that serves the former names of `module`."""

    def find_attribute(name: str) -> "Any":
        if name.startswith("__") and name != "__all__":
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return resolve(module, name, CLASSES)

    return find_attribute


def with_former(stats: "dict[str, Any]") -> "dict[str, Any]":
    """Return the statistics with each renamed key present under both names."""
    from dsm_native._base.aliases.names import STATS_KEYS

    return stats | {STATS_KEYS[key]: value for key, value in stats.items() if key in STATS_KEYS}


class FormerModules:
    """Finds and loads former module paths. It runs last, so a real module always wins."""

    @classmethod
    def find_spec(cls, name: str, path: object, target: object = None) -> "ModuleSpec | None":
        if not name.startswith("dsm_native."):
            return None
        short = name.removeprefix("dsm_native.")
        return cls.spec(name, short in PACKAGES) if short in MODULES or short in PACKAGES else None

    @classmethod
    def spec(cls, name: str, is_package: bool = False) -> "ModuleSpec":
        return type(__spec__)(name, cls, is_package=is_package)  # type: ignore[arg-type]

    @staticmethod
    def create_module(spec: "ModuleSpec") -> None:
        return None

    @staticmethod
    def exec_module(module: "ModuleType") -> None:
        find_attribute = forward(module.__name__)
        vars(module).update(__getattr__=find_attribute, __dir__=lambda: find_attribute("__all__"))


def _install() -> None:
    sys.meta_path.append(FormerModules)
    # `dsm_native.restore` is both a former module and a public function. Importing a submodule
    # overwrites the package attribute of that name, unless the submodule is already loaded.
    module = sys.modules["dsm_native.restore"] = type(sys)("dsm_native.restore")
    module.__spec__ = FormerModules.spec(module.__name__)
    FormerModules.exec_module(module)


_install()
