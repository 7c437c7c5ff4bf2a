"""State that a forked child only recreates belongs in `_base/per_process.py`, not in a handler."""

from __future__ import annotations

import re

from sources import bindings, python, relative, text

# The files that need a fork handler, by reason. A file is listed once for each registration.
HANDLERS = {
    "unlocks stdin before `multiprocessing` closes it": ["_base/standard_streams.py"],
    "it runs the handlers after a fork by C code": ["_native/forks.pyx"] * 2,
    "it implements per-process state": ["_base/per_process.py"],
    "the parent must act around the fork": [
        "_base/fork_imports.py",
        "_base/log_forks.py",
        "_base/log_forks.py",
        "_base/threads.py",
        "_native/cluster/handle.pyx",
        "_native/cluster/inherited_locks.pxi",
        "_native/sqlite/connections.pyx",
        "_native/sqlite/connections.pyx",
        "_store/cache/maintenance.py",
        "_store/cache/maintenance.py",
        "_managers/owned/holds.py",
        "_managers/owned/holds.py",
        "_tasks/scheduling/diverted.py",
    ],
    "the child must release a descriptor or mapping, even if it never calls the package": [
        "_base/workers/worker_logs.py",
        "_values/frozen/drafts.py",
        "_native/cluster/members.pyx",
        "_native/primitives/event_loops.py",
        "_native/tasks/wakeup.pxi",
        "_values/arrays/file_server.py",
        "_values/arrays/references.py",
        "_cluster/dashboard/server.py",
        "mp/_pieces.py",
        "_tasks/nodes/output.py",
        "_tasks/nodes/relay.py",
        "_tasks/nodes/subprocesses.py",
        "_tasks/scheduling/deputies.py",
        "_tasks/scheduling/scheduler.py",
    ],
    "the child must save its writes at `os._exit`": ["_native/upstream.py"],
    "another library owns the state": ["_cluster/cluster.py", "socketio.py"],
    "the child of a task retains the state, and other children do not": [
        "_tasks/nodes/preparation.py"
    ],
    "reading the pid would add a system call to each task or operation": [
        "_native/arrays/array.pyx",
        "_native/open_items.py",
        "_native/primitives/turns.pyx",
        "_native/regions/key_lock.pyx",
        "_native/regions/series.pyx",
        "_native/tasks/task_lock.pyx",
        "_native/tasks/worker_channel.pyx",
        "_native/tasks/worker_endpoint.pyx",
        "_tasks/scheduling/callbacks.py",
    ],
}


def test_each_fork_handler_has_a_listed_reason():
    found = [
        relative(path).removeprefix("dsm_native/")
        for path in (*python(), *bindings())
        for _ in range(len(re.findall(r"register_at_fork\(|(?<!def )call_in_child\(", text(path))))
    ]
    assert sorted(found) == sorted(file for files in HANDLERS.values() for file in files)
