from collections.abc import Sequence

from dsm_native._native.cluster.handle import Handle

DELAY_US_MAX: int
FIRST_COPY: int
GROUP_SIZE_MAX: int

def open_group(
    handle: Handle,
    name: str,
    replicas: int,
    allow_pickle: bool,
    level: int,
    nodes: Sequence[int],
    conflict: int,
    chooser: str,
    protocol: int = 0,
    learners: int = 0,
) -> tuple[int, int, bool, int, int, int, str, int]: ...
def remake_copies(handle: Handle, region: int, clock: int) -> None: ...
def clock_now(handle: Handle) -> int: ...
def any_stamps(handle: Handle) -> bool: ...
def link_of(handle: Handle, sender: int, receiver: int) -> tuple[int, int, int, int, int, bool]: ...
def set_link(
    handle: Handle, sender: int, receiver: int, settings: tuple[int, int, int, int, int, bool]
) -> None: ...
def heal_links(handle: Handle) -> None: ...
