"""The definitions of `__main__` that this process has published to all of its open clusters.

shipping/definitions.py adds entries, and attached.py clears them when a cluster opens. The native
codecs only read them: they leave a class of the script to their Python path until it is listed.
"""

from __future__ import annotations

# name -> (pid, definition). A forked child has another pid, so it publishes for itself.
published: dict[str, tuple[int, object]] = {}
# The names that any stored value has used, whether or not a cluster has accepted them.
pickled_names: set[str] = set()
# The names that frozen containers may use. A cluster that opens later needs them too.
frozen_names: set[str] = set()
