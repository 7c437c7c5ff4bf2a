"""A protocol of one's own: first in the simulator, then as the way in which a region is written.

Three nodes agree on a list by Paxos (Lamport 2001), place after place. The class has `step` and
`tick`: it is told what happens, and returns what to do. Whoever drives it, what it returns in
`apply` must be the same list everywhere, whatever messages are lost and whoever crashes.
"""

from random import Random

import dsm_native as dsm
from dsm_native.testing import (
    CLIENT,
    Conditions,
    Invariant,
    Message,
    Outputs,
    Simulation,
    random_plan,
)

NODES, MAJORITY = 3, 2
RETRY_US = 30_000


class Synod:
    """One node. `durable` is what it had kept before it crashed."""

    def __init__(self, node, durable, seed, now):
        self.node, self.seed, self.draw = node, seed, Random(seed)
        self.kept = dict(durable)  # (what, place) -> what was promised, accepted, chosen there
        self.place = 0  # the first one that was not applied since this node has started
        self.wanted = []  # what clients asked for
        self.round = None  # of this node's own: its ballot, and who has answered
        self.counter, self.retry_at = 0, now

    def step(self, message, now):
        if message.kind == "propose":
            if message.body not in self.wanted:
                self.wanted.append(message.body)
            return self.begin(now) if self.round is None else Outputs()
        place, ballot, *body = message.body
        if message.kind == "chosen":
            return self.learn(place, body[0], now)
        if ("chosen", place) in self.kept and message.kind in ("prepare", "accept"):
            return self.say(message.source, "chosen", place, ballot, self.kept["chosen", place])
        if message.kind in ("prepare", "accept"):
            return self.answer(message.kind, message.source, place, ballot, *body)
        return self.count(message, place, ballot, body, now)

    def tick(self, now):
        done = self.apply()
        if done.apply or now < self.retry_at or not self.wanted:
            return done
        return self.begin(now)

    def say(self, target, kind, *body):
        targets = range(NODES) if target is None else (target,)
        return Outputs(send_now=tuple(Message(self.node, to, kind, body) for to in targets))

    def begin(self, now):
        """Asks for the next place, with a ballot above all that this node has met."""
        self.counter += 1
        self.retry_at = now + RETRY_US + self.draw.randrange(RETRY_US)
        ballot = (self.counter, self.node, self.seed)  # no other round has this one
        self.round = {"ballot": ballot, "promise": {}, "accepted": set()}
        return self.say(None, "prepare", self.place, ballot)

    def answer(self, kind, source, place, ballot, value=None):
        """An acceptor's part: it keeps its word before it gives it."""
        self.counter = max(self.counter, ballot[0])
        if ballot < self.kept.get(("promised", place), ()):
            return Outputs()
        writes = [(("promised", place), ballot)]
        said = ("promise", (place, ballot, self.kept.get(("accepted", place))))
        if kind == "accept":
            writes.append((("accepted", place), (ballot, value)))
            said = ("accepted", (place, ballot))
        self.kept.update(writes)
        reply = Message(self.node, source, *said)
        return Outputs(persist=tuple(writes), send_after_persist=(reply,))

    def count(self, message, place, ballot, body, now):
        """A proposer's part: two majorities, and the value that the first one tells of."""
        work = self.round
        if work is None or ballot != work["ballot"] or place != self.place:
            return Outputs()
        if message.kind == "promise":
            work["promise"][message.source] = body[0]
            if len(work["promise"]) != MAJORITY:
                return Outputs()
            earlier = max((told for told in work["promise"].values() if told), default=None)
            work["value"] = earlier[1] if earlier else self.wanted[0]
            return self.say(None, "accept", place, ballot, work["value"])
        work["accepted"].add(message.source)
        if len(work["accepted"]) != MAJORITY:
            return Outputs()
        return self.say(None, "chosen", place, ballot, work["value"])

    def learn(self, place, value, now):
        write = (("chosen", place), value)
        self.kept.update([write])
        done = self.apply()
        more = self.begin(now) if self.wanted and done.apply else Outputs()
        return Outputs(send_now=more.send_now, persist=(write,), apply=done.apply)

    def apply(self):
        """What is chosen without a gap; each wish once."""
        done = []
        while ("chosen", self.place) in self.kept:
            done.append(self.kept["chosen", self.place])
            self.place, self.round = self.place + 1, None
        self.wanted = [value for value in self.wanted if value not in done]
        return Outputs(apply=tuple(done))


class SameList(Invariant):
    """Whatever a node applies stands at that place of everybody's list."""

    name, part = "same list", 3

    def __init__(self):
        super().__init__()
        self.agreed, self.places = [], {}

    def started(self, node, protocol, durable, now):
        self.places[node] = 0

    def stepped(self, node, protocol, outputs, now):
        for value in outputs.apply:
            place = self.places[node]
            self.places[node] += 1
            if place == len(self.agreed):
                self.agreed.append(value)
            self.require(self.agreed[place] == value, f"{value} and {self.agreed[place]} differ")


class Clients:
    """They want numbers to be in the list, and ask one node after the other."""

    def __init__(self):
        self.number = 0

    def tick(self, now):
        self.number += 1
        asked = Message(CLIENT, self.number % NODES, "propose", self.number)
        return Outputs(send_now=(asked,))

    def step(self, message, now):
        return Outputs()


def simulate(seeds):
    agreed = checks = 0
    for seed in range(seeds):
        same = SameList()
        simulation = Simulation(
            Synod, NODES, seed=seed, plan=random_plan(seed, range(NODES), 600_000),
            client=Clients(), invariants=[same], conditions=Conditions(drop=0.1, duplicate=0.1),
        )  # fmt: skip
        simulation.run_until(900_000)
        agreed, checks = agreed + len(same.agreed), checks + same.checks
    print(f"{seeds} simulated runs: {agreed} numbers agreed on, {checks} looks, no two differ")


def main():
    simulate(seeds=30)
    with dsm.Cluster(nodes=NODES, faults=True) as cluster:
        config = cluster.region("config", protocol="custom_protocol:Synod")
        config["colour"] = "blue"
        cluster.faults.kill(0)
        config["size"] = 3
        print("between processes, one of them killed:", dict(config.items()))


if __name__ == "__main__":
    main()
