"""Shortens the time limits of a node's exit, for the tests that wait until one expires."""

from __future__ import annotations

import sys


def shorten_limits(**seconds: float) -> None:
    """Replace constants of node.py in the node that calls this.

    That file runs as `__main__`, and the submitter's script takes over the name, so only the frames
    of the node's threads lead to its globals.
    """
    for frame in sys._current_frames().values():
        while frame is not None:
            if frame.f_code.co_filename.endswith("dsm_native/node.py"):
                assert all(frame.f_globals[name] > limit for name, limit in seconds.items())
                frame.f_globals.update(seconds)
                return
            frame = frame.f_back
    raise RuntimeError("cannot shorten the limits: this process is no node")
