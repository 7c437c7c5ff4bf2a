"""Write a consensus protocol, test it in the simulator, then run a region with it.

Three nodes agree on a list by Paxos (Lamport 2001), one slot after the other. The class receives
events through `step` and `tick`, and returns the actions to take. The values that it returns in
`apply` must form the same list on every node, whichever messages are lost and nodes crash.

Plain Paxos is safe, but may never finish and stores every slot. Three additions fix that:

- Only the node with the highest ballot proposes. The others forward their values to it.
- Timeouts follow the measured round trip, so slow links do not make proposers preempt each other.
- A slot is deleted once every node has applied it.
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
TIMEOUT_US = 50_000  # without progress, plus a random share of it and three round trips
PING_US = 100_000
BATCH, CATCH_UP = 32, 4  # values in a slot, and slots in a message; a message has 4,000 bytes


class Synod:
    """One node. `durable` holds what it had persisted before a crash."""

    def __init__(self, node, durable, seed, now):
        self.node, self.seed, self.random = node, seed, Random(seed)
        # ("vote", slot): (promised ballot, accepted ballot and batch); ("chosen", slot): batch
        self.saved = dict(durable)
        self.first = self.saved.pop("first", 0)  # earlier slots are deleted
        self.slot = self.first  # the next one to apply
        self.peer_slots = {peer: 0 for peer in range(NODES) if peer != node}
        self.wanted = []  # values that clients have proposed
        self.highest = (0, 0, 0)  # the highest ballot seen: counter, node, seed
        self.round = None  # this node's attempt at `slot`
        self.round_trip, self.ping_at = 0, now
        self.restart_timer(now)

    def step(self, message, now):
        if message.kind == "propose":
            return self.on_propose(message.source, message.body, now)
        return getattr(self, "on_" + message.kind)(message.source, *message.body, now)

    def tick(self, now):
        if ("chosen", self.slot) in self.saved:  # after a restart
            return self.on_chosen(self.node, (), now)
        if self.wanted and now > self.deadline + 3 * self.round_trip:
            return self.begin_round(now)
        if now < self.ping_at:
            return Outputs()
        self.ping_at = now + PING_US
        pings = self.messages(self.peer_slots, "ping", now, self.slot)
        return Outputs(persist=self.truncate(), send_after_persist=pings)

    def messages(self, targets, kind, *body):
        return tuple(Message(self.node, target, kind, body) for target in targets)

    def restart_timer(self, now):
        self.deadline = now + TIMEOUT_US + self.random.randrange(TIMEOUT_US)

    def observe(self, ballot, now):
        """Yield to a higher ballot, and give its proposer time to finish."""
        if ballot > self.highest:
            self.highest, self.round = ballot, None
        if ballot == self.highest:
            self.restart_timer(now)

    # The proposer

    def on_propose(self, source, value, now):
        if not self.wanted:
            self.restart_timer(now)
        if value not in self.wanted:  # clients repeat a value that is dropped here
            self.wanted = [*self.wanted, value][-BATCH:]
        leader = self.highest[1]
        if leader == self.node:
            return Outputs() if self.round else self.begin_round(now)
        forwarded = Message(self.node, leader, "propose", value)
        return Outputs(send_now=(forwarded,) if source == CLIENT else ())

    def begin_round(self, now):
        ballot = (self.highest[0] + 1, self.node, self.seed)  # the seed differs after a restart
        self.observe(ballot, now)
        self.round = {"id": (self.slot, ballot), "promises": {}, "accepted": set()}
        return Outputs(send_now=self.messages(range(NODES), "prepare", self.slot, ballot))

    def on_promise(self, source, slot, ballot, accepted, now):
        if not self.round or self.round["id"] != (slot, ballot) or "batch" in self.round:
            return Outputs()
        promises = self.round["promises"]
        promises[source] = accepted
        if len(promises) < MAJORITY:
            return Outputs()
        # A batch that was accepted earlier may have been chosen, so it takes precedence.
        earlier = max(filter(None, promises.values()), default=None)
        batch = self.round["batch"] = earlier[1] if earlier else tuple(self.wanted)
        return Outputs(send_now=self.messages(range(NODES), "accept", slot, ballot, batch))

    def on_accepted(self, source, slot, ballot, now):
        if not self.round or self.round["id"] != (slot, ballot):
            return Outputs()
        self.round["accepted"].add(source)
        if len(self.round["accepted"]) != MAJORITY:
            return Outputs()
        entries = ((slot, self.round["batch"]),)
        return Outputs(send_now=self.messages(range(NODES), "chosen", entries))

    def on_refuse(self, source, ballot, now):
        self.observe(ballot, now)
        return Outputs()

    # The acceptor

    def on_prepare(self, source, slot, ballot, now):
        return self.on_accept(source, slot, ballot, None, now)

    def on_accept(self, source, slot, ballot, batch, now):
        """Answer a prepare (`batch` is None) or an accept. The vote is persisted first."""
        if slot < self.first or ("chosen", slot) in self.saved:
            return Outputs(send_now=self.messages([source], "chosen", self.chosen_from(slot)))
        self.observe(ballot, now)
        promised, accepted = self.saved.get(("vote", slot), ((), None))
        if ballot < promised:
            return Outputs(send_now=self.messages([source], "refuse", promised))
        if batch is None:
            reply = self.messages([source], "promise", slot, ballot, accepted)
        else:
            accepted, reply = (ballot, batch), self.messages([source], "accepted", slot, ballot)
        vote = self.saved["vote", slot] = ballot, accepted
        return Outputs(persist=((("vote", slot), vote),), send_after_persist=reply)

    # The learner

    def on_chosen(self, source, entries, now):
        writes, values, before = [], [], self.slot
        for slot, batch in entries:
            if slot >= self.first and ("chosen", slot) not in self.saved:
                self.saved["chosen", slot] = batch
                self.saved.pop(("vote", slot), None)
                writes += [(("chosen", slot), batch), (("vote", slot), None)]
        while ("chosen", self.slot) in self.saved:
            values += self.saved["chosen", self.slot]
            self.slot += 1
        messages = ()
        if self.slot > before:
            self.wanted = [value for value in self.wanted if value not in values]
            self.round = None
            self.restart_timer(now)
            if self.wanted and self.highest[1] == self.node:
                messages = self.begin_round(now).send_now
            if len(entries) == CATCH_UP:  # the sender may have more
                messages += self.messages([source], "ping", now, self.slot)
        return Outputs(persist=tuple(writes), send_after_persist=messages, apply=tuple(values))

    def chosen_from(self, first):
        slots = range(first, first + CATCH_UP)
        return tuple((at, self.saved["chosen", at]) for at in slots if ("chosen", at) in self.saved)

    def on_ping(self, source, sent, slot, now):
        self.peer_slots[source] = slot
        return Outputs(send_now=self.messages([source], "pong", sent, self.chosen_from(slot)))

    def on_pong(self, source, sent, entries, now):
        self.round_trip = max(0, now - sent)
        return self.on_chosen(source, entries, now)

    def truncate(self):
        """Return the writes that delete the slots that every node has applied."""
        first = min(self.slot, *self.peer_slots.values())
        if first <= self.first:
            return ()
        self.first = first
        obsolete = [key for key in self.saved if key[1] < first]
        for key in obsolete:
            del self.saved[key]
        return (("first", first), *((key, None) for key in obsolete))


class SameList(Invariant):
    """Every node applies the same values in the same order."""

    name, part = "same list", 3

    def __init__(self):
        super().__init__()
        self.values, self.positions = [], {}
        self.slot_sizes = {}

    def started(self, node, protocol, durable, now):
        self.positions[node] = sum(self.slot_sizes[slot] for slot in range(protocol.first))

    def stepped(self, node, protocol, outputs, now):
        for key, batch in outputs.persist:
            if key[0] == "chosen" and batch is not None:
                self.slot_sizes[key[1]] = len(batch)
        for value in outputs.apply:
            position = self.positions[node]
            self.positions[node] += 1
            if position == len(self.values):
                self.values.append(value)
            expected = self.values[position]
            self.require(value == expected, f"{value} and {expected} differ")


class Clients:
    """Proposes numbers to one node after the other."""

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
        agreed, checks = agreed + len(same.values), checks + same.checks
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
