"""What the modules of the cluster need from the time of `import dsm_native`.

They are imported at first use. By then, the program may have changed its working directory or its
user, or registered exit handlers that must run before ours.
"""

from __future__ import annotations

import os
import stat

from dsm_native._base import exit_steps  # noqa: F401 - it registers our exit handler

try:
    FIRST_DIRECTORY = os.getcwd()
except FileNotFoundError:  # it was removed
    FIRST_DIRECTORY = ""


def may_lose_access(package: str) -> bool:
    """Return whether this process can change to a user who cannot import the remaining modules."""
    if 0 not in os.getresuid():
        return False
    folders = {package, os.path.dirname(getattr(os, "__file__", ""))}
    return not all(map(_is_public, folders | {*map(os.path.realpath, folders)}))


def _is_public(folder: str) -> bool:
    needed = stat.S_IROTH | stat.S_IXOTH
    try:
        while os.stat(folder).st_mode & needed == needed:
            if folder == (parent := os.path.dirname(folder)):
                return True
            folder, needed = parent, stat.S_IXOTH
    except OSError:  # it is in an archive
        pass
    return False
