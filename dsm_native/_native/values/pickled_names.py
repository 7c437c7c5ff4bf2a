"""The names of `__main__` that stored values have used, whether or not a cluster accepted them.

After an upgrade in place, a running process has an earlier script_names.py, which lacks this set.
"""

from __future__ import annotations

pickled_names: set[str] = set()
