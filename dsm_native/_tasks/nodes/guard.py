"""Conduct the stop of a unit, and remove an opened cluster after all participants were killed.

This standalone program runs by path without the package and imports very little. Each unit
(_base/lifetime/unit.py) that uses a cluster has one. The cluster does not depend on it. If it is
killed, the next process to open the cluster starts another, and starting any cluster removes
expired ones.

If the cluster expires or has a stored schedule (checkpoints/schedule.py), one guard is *in charge*.
It sleeps in the kernel until no process keeps the cluster alive (csrc/node/lifetime.h), waits for
the linger time, and then applies _native/lifetime/rules.py. Its second thread takes each periodic
checkpoint that no client has taken, and records the time of the last use. Any other guard exits
with the last process of its unit.

SIGTERM means that the unit is stopping. The guard then forbids starts in the unit, waits for its
clients, ends the workers that the signal has missed, saves the cluster and exits.

A guard that runs as root may be the last process that does. It therefore also responds when a
worker has dropped root and requests the cluster's files (csrc/mem/user.h), and then drops root too.
The guard of an `mp.Manager` also holds and serves its store file (store_server.py).

The arguments are the control segment's descriptor, the least linger time after kills, the segment's
path, and the command that runs _guard_actions.py. The linger time and the schedule's interval are
read from the segment, as they can change.

Python compiles a program at every start, so the code is in guard_steps.py, which has bytecode.
"""

import os
import sys

if __name__ == "__main__":
    sys.path += [
        f"{os.path.dirname(__file__)}/{one}"
        for one in ("", "../../_base/lifetime", "../../_native/lifetime")
    ]
    __import__("guard_steps").main()
