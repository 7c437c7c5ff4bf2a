"""What the modules of the cluster need from the time of `import dsm_native`.

They are imported at first use. By then, the program may have changed its working directory, or
registered exit handlers that must run before ours.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable

try:
    FIRST_DIRECTORY = os.getcwd()
except FileNotFoundError:  # it was removed
    FIRST_DIRECTORY = ""

exit_handlers: list[Callable[[], object]] = []


@atexit.register
def _run_exit_handlers() -> None:
    for handler in exit_handlers:
        handler()
