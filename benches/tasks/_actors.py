"""The round trip of an actor's call, in alternating rounds with Ray's and a manager's."""

import multiprocessing
from collections.abc import Callable
from multiprocessing.managers import BaseManager

import dsm_native as dsm
from benches.harness.rounds import Findings, interleave, ratio

CALLS = 200


class Tally:
    def __init__(self) -> None:
        self.total = 0

    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


class TallyManager(BaseManager):
    pass


TallyManager.register("Tally", Tally)


def actor_calls(
    rounds: int, cluster: dsm.Cluster, in_a_row: Callable, no_ray: str | None
) -> Findings:
    """Measure consecutive calls. Ray must be running, unless `no_ray` says why it is not."""
    found, ours = Findings(), cluster.actor(Tally)
    asks = {"dsm": lambda amount: ours.add(amount).result()}
    if no_ray is None:
        from benches.peers.local_ray import ray

        # Ray's workers cannot import this module, so they get a class that is sent by value.
        theirs = ray.remote(type("RayTally", (), {"add": lambda _, amount: amount + 1})).remote()
        asks["ray"] = lambda amount: ray.get(theirs.add.remote(amount))
    with TallyManager(ctx=multiprocessing.get_context("spawn")) as manager:
        asks["manager"] = manager.Tally().add
        taken = interleave({name: in_a_row(ask, 1, CALLS) for name, ask in asks.items()}, rounds)
    found.raw["ns_per_actor_call"] = taken
    if no_ray is None:
        found.figures["actor_call_ray"] = ratio(taken["dsm"], taken["ray"])
        ray.kill(theirs)
    else:
        found.unmeasured["actor_call_ray"] = f"Ray: {no_ray}"
    cluster.stop_actor(ours)
    return found
