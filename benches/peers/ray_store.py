"""Ray's object store, whose objects are immutable and have references instead of keys.

A put is `refs[key] = ray.put(value)`, and a get is `ray.get(refs[key])`. The dict of references is
private to this process, and a real program would have to share it by other means.
"""

from collections.abc import Callable, Iterable

from benches.peers.local_ray import ray, start_ray
from benches.peers.peer import Peer, PeerAbsentError

STORE_BYTES = 256 << 20


class RayStore(Peer):
    note = "by reference, the references in a local dict"

    def __init__(self, store_bytes: int) -> None:
        try:
            start_ray(num_cpus=1, log_to_driver=False, object_store_memory=store_bytes)
        except Exception as error:
            raise PeerAbsentError(f"ray did not start: {error}") from error
        self.refs: dict[str, ray.ObjectRef] = {}

    def load(self, keys: Iterable, value: bytes) -> None:
        self.put_each(keys, value)

    def get_each(self, keys: Iterable) -> None:
        get, refs = ray.get, self.refs
        for key in keys:
            get(refs[key])

    def put_each(self, keys: Iterable, value: bytes) -> None:
        put, refs = ray.put, self.refs
        for key in keys:
            refs[key] = put(value)

    def single_get(self) -> Callable:
        get, refs = ray.get, self.refs
        return lambda key: get(refs[key])

    def single_put(self) -> Callable:
        put, refs = ray.put, self.refs

        def put_one(key: str, value: bytes) -> None:
            refs[key] = put(value)

        return put_one

    def close(self) -> None:
        self.refs.clear()
        ray.shutdown()


def open_store(store_bytes: int = STORE_BYTES) -> RayStore:
    return RayStore(store_bytes)
