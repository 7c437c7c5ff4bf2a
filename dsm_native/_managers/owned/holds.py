"""Counts the proxies of this process as holders of their objects (holders.py).

The proxies of an object share a `Hold`, whose claim is one token. The token is removed when the
hold dies. On every way to another process, a token protects the object until the proxy is there:

    the way                       the token
    a fork                        the parent's, which it replaces with one for each child
    an argument of a new process  a ticket, which the child replaces with its own token
    a call of a pool of `mp`      the caller's, because the call retains the hold until it ends
    the result of such a call     a ticket, which the reader replaces
    any other pickle              PINNED, because it can be loaded at any time

A proxy in a value of its own manager pins its object, but not the manager (owner.py).

A process does nothing at its exit. The last live holder, or else a sweep, finds that it is dead.

A hold can die in any thread, in the garbage collector or in a signal handler. This module
therefore takes no lock. A task belongs to the thread that has removed it from its queue.
"""

from __future__ import annotations

import itertools
import math
import os
import sys
import threading
import weakref
from collections import deque
from contextlib import suppress
from functools import cache
from multiprocessing import context, popen_fork, reduction
from typing import Any

from dsm_native._base.per_process import PerHandle
from dsm_native._managers.owned.children import Child, ForkedChild, SpawnedChild
from dsm_native._managers.owned.holders import PINNED, Holders, Key, find_holders
from dsm_native._managers.proxy import new_number
from dsm_native._native import steady_time as time
from dsm_native._native.forks import call_in_child
from dsm_native._native.values.hold import Hold, arrived, borrowed
from dsm_native._native.values.pickles import get_pid
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._store import attached
from dsm_native.exceptions import ClosedError, ClusterNotFoundError, DSMError

SWEEP_PAUSE_S = 0.005  # between two sweeps, which keeps their share of the time small
SWEEP_PAUSE_S_PER_TOKEN = 0.0002  # in addition

Reduction = tuple[Any, ...]

_pid = os.getpid()  # of the process whose tokens the claims have
_salt = 0  # the salts of the forks that have led to this process, combined by XOR
_serials = itertools.count(1)  # order the claims and the ends of forks
_first_serial = 0  # earlier claims are inherited
_claims: dict[int, Claim] = {}  # by id, while they have a token
_latest: dict[Key, Claim] = {}  # threads that race may each have a claim on one object
_dropped: deque[Claim] = deque()
_children: deque[Child] = deque()
_forks: list[ForkedChild] = []  # in progress
_forked: dict[int, ForkedChild] = {}  # by salt, while they or their descendants may be alive
_spawned: weakref.WeakKeyDictionary[Any, SpawnedChild] = weakref.WeakKeyDictionary()
_retained: set[Hold | None] = set()  # for a child that could not be recorded
_next_sweep = 0.0


class Claim(weakref.ref[Hold]):
    """The token of one hold. `holders` is None if it has none, as for a pinned object."""

    __slots__ = ("holders", "key", "serial", "token")

    holders: Holders | None
    key: Key
    serial: int
    token: int  # XOR `_salt`, so that a fork need not change it

    def forget(self) -> None:
        """Stop counting the hold."""
        self.holders = None
        _claims.pop(id(self), None)
        if _latest.get(self.key) is self:
            _latest.pop(self.key, None)

    def add_token(self, token: int, child: Child | None = None) -> bool:
        """Add a token without a process, and return whether the object is still counted."""
        if (holders := self.holders) is not None:
            with suppress(ClosedError, ClusterNotFoundError):
                if holders.add(self.key, token, None):
                    if child is not None:
                        child.tokens.append((holders, self.key, token))
                    return True
            self.forget()
        return False

    def reduce_pinned(self) -> Reduction:
        """Keep the object until its manager ends. The result is the same in every process."""
        if self.add_token(PINNED):
            self.forget()
        return _get_uncounted, ()

    def reduce_argument(self) -> Reduction:
        """Reduce the hold for workers that load it while it is alive."""
        if (holders := self.holders) is None:
            return _get_uncounted, ()
        return _borrow, (holders.cluster_name, self.key)

    def reduce_result(self) -> Reduction:
        """Reduce the hold for one reader."""
        holders, ticket = self.holders, new_number()
        if holders is None or not self.add_token(ticket):
            return _get_uncounted, ()
        return _receive, (holders.cluster_name, self.key, ticket)


def _build_hold(key: Key, holders: Holders | None = None, token: int = PINNED) -> Hold:
    hold = Hold()
    claim = hold.claim = Claim(hold, None if holders is None else _drop)
    claim.holders, claim.key, claim.token = holders, key, token ^ _salt
    claim.serial = next(_serials)
    if holders is not None:
        _claims[id(claim)] = claim  # first, so that a fork finds the claim or is found here
        for child in _forks.copy():
            _record_fork(holders, child)
        _latest[key] = claim
    return hold


_UNCOUNTED = _build_hold((0, 0))


def create_hold(holders: Holders, key: Key, kind: type) -> Hold:
    """Record a new object, and return its first hold. See `Holders.create`."""
    holders.create(key, kind, token := new_number())
    hold = _build_hold(key, holders, token)
    collect()
    return hold


# ---- pickles -------------------------------------------------------------------------------------


def _get_uncounted() -> Hold:
    return _UNCOUNTED


def join(cluster_name: str, key: Key, ticket: int = -1) -> Hold:
    """Return this process's hold on an object that the sender or the ticket protects."""
    with suppress(ClosedError, ClusterNotFoundError):  # the proxy reports that
        if (claim := _latest.get(key)) is not None and (hold := claim()) is not None:
            if ticket > 0 and (holders := claim.holders) is not None:
                holders.remove(key, ticket)
            return hold
        holders, token = attach_holders(cluster_name), new_number()
        if holders.add(key, token, process_self(), ticket):
            return _build_hold(key, holders, token)
    return _UNCOUNTED


def _borrow(cluster_name: str, key: Key) -> Hold:
    borrowed.append(hold := join(cluster_name, key))
    return hold


def _receive(cluster_name: str, key: Key, ticket: int) -> Hold:
    arrived.append(hold := join(cluster_name, key, ticket))
    return hold


def attach_holders(cluster_name: str) -> Holders:
    """Return the records of a cluster, and attach to it if necessary."""
    return find_holders(attached.keep(attached.reattach(cluster_name))._handle)


def _reduce_for_process(hold: Hold) -> Reduction:
    """Reduce a hold for `ForkingPickler`, which also serves pipes and queues."""
    claim: Claim = hold.claim
    holders, ticket, popen = claim.holders, new_number(), context.get_spawning_popen()
    if holders is not None and isinstance(popen, popen_fork.Popen):
        if (child := _spawned.get(popen)) is None:
            collect()
            child = _spawned[popen] = SpawnedChild(popen)
            _children.append(child)
        if claim.add_token(ticket, child):
            _settling.get(holders.handle)
            return join, (holders.cluster_name, claim.key, ticket)
    return claim.reduce_pinned()


reduction.register(Hold, _reduce_for_process)


# ---- releasing -----------------------------------------------------------------------------------


def _drop(claim: Claim, is_finalizing: Any = sys.is_finalizing) -> None:
    if not is_finalizing():
        _dropped.append(claim)
        _settle()


def _settle() -> None:
    """Resolve the tokens of children, and remove those of dead holds."""
    if _forks or _pid != get_pid():  # the store is prepared for a fork, or the tokens are foreign
        return
    with suppress(DSMError):  # a stopped process or a full store postpones the rest
        for _ in range(len(_children)):
            _take_next(_children, _resolve)
        for _ in range(len(_dropped)):
            _take_next(_dropped, _release)


def _take_next(tasks: deque[Any], finish: Any) -> None:
    try:
        task = tasks.popleft()
    except IndexError:  # another thread was faster
        return
    is_finished = False
    try:
        is_finished = finish(task)
    finally:
        if not is_finished:
            tasks.append(task)


def _resolve(child: Child) -> bool:
    if not child.poll():
        return False
    is_alive = cache(process_alive)
    while child.tokens:
        holders, key, token = child.tokens[0]
        with suppress(ClosedError, ClusterNotFoundError):
            holders.resolve(key, token, child.process, is_alive)
        child.tokens.popleft()
    return True


def _release(claim: Claim) -> bool:
    if (holders := claim.holders) is not None:
        with suppress(ClosedError, ClusterNotFoundError):
            _hand_over(holders, claim)
    claim.forget()
    return True


def _hand_over(holders: Holders, claim: Claim) -> None:
    """Replace the claim's token with one for each child that has inherited the hold."""
    token = claim.token ^ _salt
    younger = {salt: child for salt, child in _forked.copy().items() if child.serial > claim.serial}
    children = holders.find_children() if younger else {}
    successors = {token ^ salt: process for salt, process in children.items() if salt in younger}
    holders.remove(claim.key, token, successors, claim.serial < _first_serial)
    for successor, process in successors.items():
        if process is None:
            _resolve_later(holders, claim.key, successor, younger[successor ^ token])


def _resolve_later(holders: Holders, key: Key, token: int, child: ForkedChild) -> None:
    child.tokens.append((holders, key, token))
    if child.is_known:  # another thread has polled it for the last time
        holders.resolve(key, token, child.process, process_alive)


def _list_holders() -> set[Holders]:
    return {holders for claim in _claims.copy().values() if (holders := claim.holders) is not None}


def collect() -> None:
    """Free the objects that have no holder. Those whose last holder has died may have to wait."""
    global _next_sweep
    _settle()
    if time.monotonic() >= _next_sweep and not _forks:
        count = 0
        for holders in _list_holders():
            with suppress(DSMError):
                count += holders.sweep()
        _next_sweep = time.monotonic() + SWEEP_PAUSE_S + count * SWEEP_PAUSE_S_PER_TOKEN


# Only this process can resolve the tokens of its children, so it tries that when it leaves.
_settling = PerHandle(lambda handle: True, close=lambda _: _settle())


# ---- forks ---------------------------------------------------------------------------------------


def _retain_all() -> None:
    _retained.update(claim() for claim in _claims.copy().values())


def _record_fork(holders: Holders, child: ForkedChild) -> None:
    try:
        _resolve_later(holders, holders.add_child(child.salt), child.salt, child)
        _settling.get(holders.handle)
    except (ClosedError, ClusterNotFoundError):
        pass
    except DSMError:
        _retain_all()


def _forget_dead_children() -> None:
    # A fork that ends after this line may be missing from the records that are read below.
    ended = {salt for salt, child in _forked.copy().items() if child.serial < math.inf}
    for holders in _list_holders() if ended else ():
        with suppress(ClosedError, ClusterNotFoundError):
            ended -= holders.find_children().keys()
    for salt in ended:
        _forked.pop(salt, None)


def _prepare_fork() -> None:
    child = ForkedChild()
    try:
        try:
            collect()
            with suppress(DSMError):
                _forget_dead_children()
        finally:
            _forked[child.salt] = child
            _forks.append(child)
        if _claims:
            child.open_pipe()
        for holders in _list_holders():
            _record_fork(holders, child)
    except BaseException:  # the fork takes place anyway
        _retain_all()
        raise


def _find_fork() -> ForkedChild | None:
    thread = threading.get_ident()
    return next((child for child in _forks[::-1] if child.thread == thread), None)


def _finish_in_parent() -> None:
    if (child := _find_fork()) is not None:
        if child.pipe:
            child.pipe[1].close()
            _children.append(child)
        child.serial = next(_serials)
        _forks.remove(child)
        _settle()


def _finish_in_child() -> None:
    global _pid, _salt, _first_serial
    if (own := _find_fork()) is not None:
        own.report()
    for child in *_forks, *_children:
        child.close()
    _forks.clear()
    _children.clear()
    _forked.clear()
    _salt ^= (own or ForkedChild()).salt
    _first_serial = next(_serials)
    for claim in _claims.copy().values() if own is None else ():  # C code has bypassed the parent
        if claim.holders is not None:
            with suppress(DSMError):
                claim.holders.add(claim.key, claim.token ^ _salt, process_self())
    _pid = os.getpid()


os.register_at_fork(before=_prepare_fork, after_in_parent=_finish_in_parent)
call_in_child(_finish_in_child)
