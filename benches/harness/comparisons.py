"""The rows of docs/performance.md: our time beside the fastest peer's.

A comparison reads rounds that its part has recorded, so it needs no measurement of its own.
"""

import statistics
from dataclasses import dataclass

from benches.harness.rounds import ratio


@dataclass(frozen=True)
class Comparison:
    """One row. `Findings.raw[raw]` holds a list of times for `ours` and for each key of `peers`.

    The values of `peers` are labels. `unit_s` is the unit of the times, in seconds.
    """

    what: str
    raw: str
    ours: str
    peers: dict[str, str]
    unit_s: float = 1e-9

    def evaluate(self, raw: dict) -> dict:
        """Return the median seconds, the ratio and its quartiles, or why there are none."""
        rounds = raw.get(self.raw, {})
        if self.ours not in rounds:
            return {"what": self.what, "missing": "the run has no rounds of it"}
        ours = rounds[self.ours]
        # A part may stop timing a peer that is far behind another one.
        peers = [peer for peer in self.peers if len(rounds.get(peer, ())) == len(ours)]
        if not peers:
            return {"what": self.what, "missing": f"{', '.join(self.peers.values())} did not run"}
        best = min(peers, key=lambda peer: statistics.median(rounds[peer]))
        figure = ratio(ours, rounds[best])
        return {
            "what": self.what,
            "ours_s": statistics.median(ours) * self.unit_s,
            "peer": self.peers[best],
            "ratio": figure.value,
            "low": figure.low,
            "high": figure.high,
        }
