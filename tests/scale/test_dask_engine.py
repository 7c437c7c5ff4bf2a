"""Dask retains nothing of a finished call, because it would repeat the call to recover that."""

from __future__ import annotations

from processes import eventually

from dsm_native.scale import HostsExecutor


def test_finished_calls_leave_the_scheduler_while_the_program_has_their_futures(hosts):
    def count_tasks():
        return hosts.client.run_on_scheduler(lambda dask_scheduler: len(dask_scheduler.tasks))

    with HostsExecutor(hosts.client, linger=0, nodes=1) as pool:
        succeeded, failed = pool.submit(abs, -1), pool.submit(int, "x")
        unread = pool.map(abs, [-2, -3], chunksize=1)
    eventually(lambda: count_tasks() == 0, "the scheduler forgets the calls")
    assert (succeeded.result(), type(failed.exception()), list(unread)) == (1, ValueError, [2, 3])
