"""Type checkers know the public names of our modules, and reject others. See api_types.py."""

import dsm_native as dsm
import dsm_native.mp as mp

print(dsm.open, dsm.zeros, dsm.mp.Pool, dsm.scale.HostsExecutor, dsm.exceptions.DSMError)
print(mp.Pool, mp.Queue, mp.Process, mp.ProcessPoolExecutor, mp.TimeoutError, mp.cpu_count)
print(mp.connection.wait, mp.pool.ThreadPool, mp.queues.SimpleQueue, mp.synchronize.Lock)

print(dsm.opne)  # type: ignore[attr-defined]
print(mp.Pol)  # type: ignore[attr-defined]
