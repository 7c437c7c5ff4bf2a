"""A small protocol of one's own: node 0 numbers all values, and the others copy its log.

Writes wait while node 0 is down. The log is never truncated. custom_protocol.py, one directory up,
has neither limit.
"""

from dsm_native.testing import Message, Outputs

LEADER = 0
FETCH_INTERVAL_US = 20_000


class Sequencer:
    def __init__(self, node, durable, seed, now):
        self.node, self.log = node, dict(durable)  # values by position
        self.applied, self.fetch_at = 0, now

    def step(self, message, now):
        if message.kind == "propose" and self.node == LEADER:
            return self.append(message.body)
        if message.kind == "propose":
            return Outputs(send_now=(Message(self.node, LEADER, "propose", message.body),))
        if message.kind == "fetch" and message.body in self.log:
            entry = message.body, self.log[message.body]
            return Outputs(send_after_persist=(Message(LEADER, message.source, "entry", entry),))
        if message.kind == "entry" and message.body[0] == len(self.log):
            self.fetch_at = now  # there may be more
            return self.append(message.body[1])
        return Outputs()

    def tick(self, now):
        if self.node == LEADER or now < self.fetch_at:
            return Outputs(apply=self.take_unapplied())
        self.fetch_at = now + FETCH_INTERVAL_US
        fetch = Message(self.node, LEADER, "fetch", len(self.log))
        return Outputs(send_now=(fetch,), apply=self.take_unapplied())

    def append(self, value):
        position = len(self.log)
        self.log[position] = value
        return Outputs(persist=((position, value),), apply=self.take_unapplied())

    def take_unapplied(self):
        """After a restart this is the whole log. A member may apply values again."""
        first, self.applied = self.applied, len(self.log)
        return tuple(self.log[position] for position in range(first, self.applied))
