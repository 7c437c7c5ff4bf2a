"""The methods with which a pool or an executor explains why it is slow or stuck."""

from __future__ import annotations

from dsm_native.mp._supervisor import Supervisor

TYPE_CHECKING = False
if TYPE_CHECKING:
    from dsm_native.mp._report import PoolReport


class Diagnosis:
    """A mixin for the owner of a supervisor."""

    _supervisor: Supervisor

    def report(self) -> PoolReport:
        """Return the counts, sizes and times so far, which print as a table.

        It also works after the workers have exited.
        """
        return self._supervisor.measure()

    def stacks(self) -> str:
        """Return each worker's pid, function, item, seconds and Python stack as text.

        A call of `submit` or `apply_async` has its number and arguments in place of an item.
        Another thread or a signal handler may call this. It sends a signal to each worker, and
        waits at most two seconds for the answers.
        """
        return self._supervisor.collect_stacks()
