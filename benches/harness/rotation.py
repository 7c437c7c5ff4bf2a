"""The slow parts that a complete run measures only for every third release.

After a change of its mechanism, measure such a part with `--update`.
"""

RELEASES = 3
PARTS = (
    "arrays.idle_memory",
    "arrays.small_pages",
    "arrays.ten_times",
    "frozen.growth",
    "frozen.peers",
    "frozen.pools",
    "frozen.streams",
    "recovery.start",
)


def is_current(name: str, entry: dict, version: str) -> bool:
    """Return whether the stored result of a part may be published with a version."""
    if name not in PARTS:
        return entry["version"] == version
    (old_major, old_minor), (major, minor) = (
        map(int, it.split(".")[:2]) for it in (entry["version"], version)
    )
    return old_major == major and 0 <= minor - old_minor < RELEASES


def select_retained(stored: dict, version: str) -> dict:
    """Return the entries of an earlier run that a complete run need not measure."""
    return {
        name: entry
        for name, entry in stored.items()
        if name in PARTS and not entry["error"] and is_current(name, entry, version)
    }
