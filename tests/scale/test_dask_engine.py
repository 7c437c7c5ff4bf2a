"""Each call on Dask gets its outcome, and Dask retains nothing that it would compute again."""

from __future__ import annotations

import pytest
from processes import TIMEOUT_S, eventually

from dsm_native import UsageError
from dsm_native.scale import HostsExecutor
from dsm_native.scale import _session as session


def test_finished_calls_leave_the_scheduler_while_the_program_has_their_futures(hosts):
    def count_tasks():
        return hosts.client.run_on_scheduler(lambda dask_scheduler: len(dask_scheduler.tasks))

    with HostsExecutor(hosts.client, linger=0, nodes=1) as pool:
        succeeded, failed = pool.submit(abs, -1), pool.submit(int, "x")
        unread = pool.map(abs, [-2, -3], chunksize=1)
    eventually(lambda: count_tasks() == 0, "the scheduler forgets the calls")
    assert (succeeded.result(), type(failed.exception()), list(unread)) == (1, ValueError, [2, 3])


def test_result_arrives_although_its_worker_is_reported_lost_during_the_fetch(hosts, monkeypatch):
    gather = hosts.client._gather

    async def gather_and_lose(calls, **options):
        results = await gather(calls, **options)
        for call in calls:
            hosts.client._handle_lost_data(call.key)
        return results

    monkeypatch.setattr(hosts.client, "_gather", gather_and_lose)
    with HostsExecutor(hosts.client, linger=0, nodes=1) as pool:
        assert pool.submit(abs, -1).result(TIMEOUT_S) == 1


def test_call_fails_if_the_connection_is_lost_during_the_fetch(hosts, monkeypatch):
    async def lose_connection(*_, **__):
        raise ConnectionResetError

    monkeypatch.setattr(hosts.client, "_gather", lose_connection)
    pool = HostsExecutor(hosts.client, linger=0, nodes=1)
    assert type(pool.submit(abs, -1).exception(TIMEOUT_S)) is ConnectionResetError
    pool.shutdown()


def test_selecting_a_host_before_any_has_joined_is_refused(hosts, monkeypatch):
    with HostsExecutor(hosts.client, linger=0, nodes=1) as pool:
        monkeypatch.setattr(pool._engine, "hosts", dict)
        with pytest.raises(UsageError, match="none has joined"):
            pool.at(near="key")


def test_executor_continues_after_the_scheduler_has_lost_its_handlers(hosts):
    def restart(dask_scheduler):
        del dask_scheduler.handlers["dsm_attempts"], dask_scheduler.handlers["dsm_board"]

    with HostsExecutor(hosts.client, linger=0, nodes=1) as pool:
        assert pool.submit(abs, pool.broadcast(-1)).result() == 1
        hosts.client.run_on_scheduler(restart)
        assert pool.submit(abs, pool.broadcast(-2)).result() == 2


def test_large_function_is_sent_again_after_the_scheduler_has_dropped_it(hosts, monkeypatch):
    def measure(data=bytes(100_000)):
        return len(data)

    monkeypatch.setattr(session, "CHECK_S", 0)
    with HostsExecutor(hosts.client, linger=0, nodes=1) as pool:
        first, second = (pool.at(host=name) for name in pool._engine.hosts())
        assert first.submit(measure).result() == 100_000
        key, code = pool._session.open()
        for parcel in key, *code.store._indexes:  # as when the scheduler has lost the client
            pool._engine.board.delete(parcel.key)
        assert second.submit(measure).result() == 100_000
