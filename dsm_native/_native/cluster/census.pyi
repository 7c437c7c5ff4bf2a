from typing import Any

from dsm_native._native.cluster.handle import Handle
from dsm_native._native.primitives.sync import KINDS as KINDS

def measure_objects(
    handle: Handle, channels: str, queues: str
) -> tuple[dict[str, int], dict[int, int], int]: ...
def list_records(handle: Handle) -> list[tuple[int, str, str, Any]]: ...
