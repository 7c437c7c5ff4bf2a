"""Decides whether a pool forks, and turns a fork of the program into a node.

A forked worker must do what a program may expect of a node that is a new interpreter. It has its
share of the native threads and its own random numbers. At its exit it runs its own exit handlers
and closes its own files, but none of those that it has inherited.
"""

from __future__ import annotations

import io
import logging
import multiprocessing
import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from dsm_native import attached
from dsm_native._base.log import warn
from dsm_native._base.threads import green
from dsm_native._native import upstream
from dsm_native._native.waiting import pidfd_open
from dsm_native.nodes import thread_limits
from dsm_native.nodes.template import Run, Template
from dsm_native.pools import fork_hazards, open_files, workers
from dsm_native.shipping import import_guard, libraries, script, script_globals, tensors
from dsm_native.shipping.snapshot import Snapshot
from dsm_native.shipping.top_level import GuardedScript

START_METHODS = ("fork", "spawn", "forkserver")
DIGEST_TIMEOUT_S = 30.0
_DIGEST = ""  # the first argument of a child that computes a digest; no cluster has this name

chosen_method: str | None = None  # the last argument of our `set_start_method`


def find_start_method() -> str | None:
    """Return the start method that the program has set, or None.

    `multiprocessing` records its default as if it had been set, when any of its objects is created.
    """
    method = multiprocessing.get_start_method(allow_none=True)
    is_default = method == multiprocessing.get_all_start_methods()[0]
    return None if is_default and method != chosen_method else method


class Fork:
    """The template of one pool, and the state that its workers inherit."""

    def __init__(self, count: int, initializer: partial[object] | None) -> None:
        # The pool needs these modules too, so they are imported once, before the fork.
        import dsm_native.nodes.supervisor
        import dsm_native.tasks.scheduler  # noqa: F401

        self.snapshot = snapshot = Snapshot()
        files = open_files.list_positions(
            (initializer.func, *initializer.args) if initializer else ()
        )
        self.template = template = Template(partial(_prepare, snapshot, count, initializer, files))
        snapshot.ask = partial(_ask_digest, template)
        snapshot.is_intact = lambda: template.is_original


def fork_if_safe(
    method: str | None,
    guarded: GuardedScript | None,
    count: int,
    initializer: partial[object] | None,
) -> Fork | None:
    """Fork a pool's template, or return None if its workers must be new interpreters.

    Args:
        method: The start method that the program has chosen, if any.
        guarded: The script whose top level new interpreters would run.
        count: The number of workers.
        initializer: The call that each worker makes first.
    """
    fork = None
    reason = f"the start method is {method!r}" if method not in (None, "fork") else _find_obstacle()
    if not reason and method is None:
        reason = _find_hazard(guarded)
    if not reason:
        fork = Fork(count, initializer)
        # Libraries close some connections and stop some threads for a fork.
        if method is None and (
            reason := fork_hazards.find_native_thread() or fork_hazards.find_connection()
        ):
            fork.template.close()
    log = logging.getLogger("dsm_native")
    if reason:
        log.debug("Pool starts new interpreters, because %s", reason)
        if method in (None, "fork"):
            _warn_of_new_interpreters(reason)
        return None
    log.debug("Pool forks, because %s", "the start method is 'fork'" if method else "that is safe")
    return fork


def _warn_of_new_interpreters(reason: str) -> None:
    remedy = "" if _find_obstacle() else 'start_method="fork" to fork anyway, or '
    warn(
        "Pool does not fork, because %s. Its workers are new interpreters, which lack the "
        "settings and other changes that the program has made to imported modules. Pass "
        '%sstart_method="spawn" to accept this',
        reason,
        remedy,
        once=("no fork", "".join(filter(str.isalpha, reason))),  # threads and ports are numbered
    )


def _find_obstacle() -> str:
    """Return why a fork of this process cannot be a node, or ""."""
    if attached.own() is not None:
        return "it is created in a task"
    if green():
        return "gevent would run the program's greenlets in the workers"
    if modules := import_guard.being_imported():
        return f"module {modules[0]!r} is being imported"
    try:
        os.close(pidfd_open(os.getpid()))
    except OSError:
        return "the kernel has no pidfd_open"
    return "" if upstream.can_reset_exit_handlers() else "exit handlers cannot be removed"


def _find_hazard(guarded: GuardedScript | None) -> str:
    if tensors.maps_received_tensors():
        return "a worker could write to a tensor from a DataLoader"
    return fork_hazards.find_python_thread() or fork_hazards.find_private_object(guarded)


def _ask_digest(template: Template, owner: str, name: str) -> int | None:
    """Have a short-lived child compute a digest, because pickling runs the program's code."""
    try:
        child, reply = template.start([_DIGEST, owner, name])
    except OSError:
        return None
    try:
        reply.settimeout(DIGEST_TIMEOUT_S)
        return int(reply.recv(64))
    except (OSError, ValueError):
        return None
    finally:
        reply.close()
        child.kill()
        child.wait()


# ---- in the template and its children ------------------------------------------------------------


def _prepare(
    snapshot: Snapshot,
    count: int,
    initializer: Callable[[], object] | None,
    files: open_files.Positions,
) -> Run:
    from dsm_native import node

    owner = os.getppid()
    upstream.reset_exit_handlers()
    clusters: list[Any] = attached.clusters()
    for supervisor in filter(None, (cluster._supervisor for cluster in clusters)):
        for worker in supervisor.workers:  # they are children of the owner
            worker.let_go()
    thread_limits.limit_loaded_threads(count)
    for name in ("stdout", "stderr"):
        if isinstance(getattr(getattr(sys, name), "buffer", getattr(sys, name)), _IN_MEMORY):
            setattr(sys, name, getattr(sys, f"__{name}__"))  # the parent could not read it

    def run(arguments: list[str], descriptor: int) -> None:
        open_files.reopen(files)
        if arguments[0] == _DIGEST:
            os.write(descriptor, str(snapshot.digest_of(*arguments[1:])).encode())
            os._exit(0)
        cluster = arguments[0]
        if inherited := attached.find(cluster):  # this template replaces a killed one
            inherited._handle.close()
        os.environ[import_guard.WITHIN] = ":".join([*import_guard.enclosing(), cluster])
        thread_limits.limit_imported_threads(count)
        libraries.reseed_global_generators()
        script.adopt(sys.modules["__main__"])
        script_globals.serve(snapshot)
        workers.inherit(owner, initializer)
        node.main([*arguments, str(descriptor)])

    return run


_IN_MEMORY = (io.StringIO, io.BytesIO)
