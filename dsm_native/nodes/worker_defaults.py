"""Carries a program's seeds and logging to its workers, and applies them there.

`Defaults` belongs to a pool, or to a submitter of one cluster. Its description consists of built-in
types. A program that has not imported `logging` never imports the code for it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Container
from typing import TYPE_CHECKING, Any

from dsm_native._base import random_generators
from dsm_native._base.random_generators import Marks, Seeds
from dsm_native._base.threads import importing
from dsm_native._native import upstream

if TYPE_CHECKING:
    from dsm_native._base.worker_logs import LogServer

Description = tuple[Seeds, str, Any]  # with the address and the settings of worker_logs.py
NO_DEFAULTS: Description = {}, "", None


class Defaults:
    """The program's side. The seeds derive from its generators at the first `describe`."""

    def __init__(self) -> None:
        self._seeds: Seeds | None = None
        self._server: LogServer | None = None

    def describe(self, for_forks: bool = False) -> Description:
        """Return what a worker needs now. Its log records wait until `serve` is called."""
        if self._seeds is None:
            self._seeds = random_generators.derive_seeds()
        if not upstream.find_imported("logging"):
            return self._seeds, "", None
        with importing:
            from dsm_native._base import worker_logs

        if (settings := worker_logs.describe_logging(for_forks)) is None:
            return self._seeds, "", None
        self._server = self._server or worker_logs.LogServer()
        return self._seeds, self._server.address, settings

    def serve(self) -> None:
        """Start the thread that handles log records, if any worker may send them."""
        if self._server is not None:
            self._server.start()

    def close(self) -> None:
        """Handle the waiting log records, and accept no more."""
        if self._server is not None:
            self._server.close()


class WorkerState:
    """The worker's side.

    Args:
        identity: Distinguishes the worker from all others of its pool or cluster, dead ones too.
    """

    def __init__(self, *identity: int) -> None:
        self._identity = identity
        self._seeds: Seeds | None = None
        self._logs = NO_DEFAULTS[1:]
        self._reseedings = 0
        self._claims: dict[str, int] = {}  # by library: the initializer that has seeded it

    def adopt(self, description: Description) -> None:
        """Work for the program that has sent this. Only the first program's seeds count."""
        if description[1:] != self._logs:
            with importing:
                from dsm_native._base.worker_logs import adopt_logging

            adopt_logging(*description[1:])
            self._logs = description[1:]
            self._redirect_loguru()
        if self._seeds is None:
            self._seeds = description[0]
            random_generators.import_seeded(self._seeds)

    def initialize(self, run: Callable[[Callable[[], None]], object], key: int = 0) -> None:
        """Call `run`, which must call its argument just before it calls an initializer."""
        marks: list[Marks] = []
        run(lambda: marks.append(Marks()))
        self._claims |= dict.fromkeys(marks[0].list_seeded(), key)
        self.finish_setup()

    def load(self, run: Callable[[], Any], initializers: Container[int]) -> Any:
        """Return a function that `run` unpickles. The modules that it imports may set a seed."""
        count, claims = len(sys.modules), self._claims
        function = run()
        self._claims = {name: key for name, key in claims.items() if key in initializers}
        if count != len(sys.modules) or claims != self._claims or not self._reseedings:
            self.finish_setup()
        return function

    def finish_setup(self) -> None:
        """Reseed the generators that no initializer has seeded, and redirect loguru."""
        *others, number = self._identity
        seeds = random_generators.vary_seeds(self._seeds or {}, *others, self._reseedings)
        self._reseedings += 1
        random_generators.reseed(seeds, number, self._claims)
        self._redirect_loguru()

    def _redirect_loguru(self) -> None:
        if self._reseedings and (sinks := sys.modules.get("dsm_native._base.loguru_sinks")):
            sinks.redirect()
