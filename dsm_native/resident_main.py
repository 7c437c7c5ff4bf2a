"""An actor or a keeper: `python -m dsm_native.resident_main CLUSTER KEY ID DIRECTORY MORE`.

KEY is the hexadecimal key of the resident's record (residents/registry.py). For an actor, MORE is
the key of its launch. For a keeper, it is the descriptor of a file lock that keeps the cluster
alive until it has attached.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from types import ModuleType

from dsm_native._base.workers.memory_limit import drop_inherited_ceiling
from dsm_native._cluster.cluster import Cluster
from dsm_native._native.cluster.handle import VISITOR, Handle
from dsm_native._store.attached import set_current
from dsm_native._tasks.nodes import output, subprocesses
from dsm_native._tasks.nodes.stopping import drop_root, may_start
from dsm_native._tasks.residents.registry import KEEPER
from dsm_native.exceptions import ClosedError, ClusterNotFoundError


def _run_keeper(name: str, program: str, lock: int) -> None:
    from dsm_native._tasks.residents.keeper import Keeper

    # The script's definitions are looked up in `__main__`, so it must have none of its own.
    sys.modules["__resident__"] = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    with Cluster._of(Handle.attach(name), 10.0) as cluster:
        os.close(lock)
        drop_root(cluster._handle)
        output.forward(cluster._handle)
        if may_start(cluster._handle, is_awaited=True):  # or a stop's signal has missed it
            Keeper(cluster, program).run()


def _run_actor(name: str, key: str, actor_id: str, launch: str) -> None:
    from dsm_native._cluster.worker.exit import ActorExit
    from dsm_native._tasks.residents.actor_process import ActorProcess

    cluster = Cluster._of(Handle.attach(name, VISITOR), 10.0)
    set_current(cluster)  # `open` and `attach` return it, so they do not keep the cluster alive
    cluster._postpones_sigterm = True
    drop_root(cluster._handle)
    subprocesses.bind_subprocesses()
    if may_start(cluster._handle, is_awaited=True):
        actor = ActorProcess(cluster._handle, key, actor_id)
        leaving = ActorExit(cluster, actor)
        try:
            actor.run(launch, leaving.limit)
        finally:
            leaving.run()


def main(name: str, key: str, resident_id: str, directory: str, more: str = "") -> None:
    """Run the resident until it is no longer needed, or the cluster stops."""
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # any thread may have started this process
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    drop_inherited_ceiling()
    key = bytes.fromhex(key).decode()
    with contextlib.suppress(OSError):  # a deploy may have removed it
        os.chdir(directory)
    with contextlib.suppress(ClosedError, ClusterNotFoundError):
        if key.startswith(KEEPER):
            _run_keeper(name, resident_id, int(more))
        else:
            _run_actor(name, key, resident_id, more or resident_id)


if __name__ == "__main__":
    main(*sys.argv[1:])
