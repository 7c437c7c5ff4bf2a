"""Runs one target of readers.py under Atheris. `make fuzz` calls it; see the Makefile here.

Usage: fuzz.py TARGET CORPUS [libFuzzer options], or fuzz.py --samples DIRECTORY.
"""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path

INSTRUMENTED = (
    "_native.values.keys", "_native.values.dtypes", "_cluster.restore", "_store.checkpoints.",
    "_values.frozen.file_", "_values.frozen.unpickling",
)  # fmt: skip


def write_samples(directory):
    from readers import TARGETS

    for name, (_, samples) in TARGETS.items():
        (directory / name).mkdir(parents=True, exist_ok=True)
        for number, data in enumerate(samples()):
            (directory / name / f"sample{number}").write_bytes(data)


def import_only_loaded(name):
    """An enum key names its module, and a random name must not run that module's code."""
    if name not in sys.modules:
        raise ModuleNotFoundError(name)
    return sys.modules[name]


def fuzz(target, options):
    import atheris
    from readers import TARGETS

    from dsm_native import DSMError
    from dsm_native._native.values import keys
    from dsm_native._values.frozen import file_objects  # noqa: F401 - so that it is instrumented

    keys.import_module = import_only_loaded
    for name in INSTRUMENTED:
        for module in [each for each in sys.modules if each.startswith(f"dsm_native.{name}")]:
            instrument(atheris, sys.modules[module])
    reader = TARGETS[target][0]

    def test_one_input(data):
        with contextlib.suppress(DSMError):
            reader(data)

    atheris.Setup([sys.argv[0], *options], test_one_input)
    atheris.Fuzz()


def instrument(atheris, module):
    """Report the coverage of a module's Python functions and methods to the fuzzer."""
    owners = [module, *(each for each in vars(module).values() if isinstance(each, type))]
    for function in (each for owner in owners for each in vars(owner).values()):
        if getattr(getattr(function, "__code__", None), "co_filename", "") == module.__file__:
            atheris.instrument_func(function)


if __name__ == "__main__":
    if sys.argv[1] == "--samples":
        write_samples(Path(sys.argv[2]))
    else:
        fuzz(sys.argv[1], sys.argv[2:])
