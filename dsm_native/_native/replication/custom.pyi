from collections.abc import Callable
from typing import Any

from typing_extensions import disjoint_base

from dsm_native._native.cluster.handle import Handle

@disjoint_base
class CustomMember:
    """The Python protocol object of one member."""

def drive_custom(handle: Handle, find: Callable[[int], Any]) -> None: ...
