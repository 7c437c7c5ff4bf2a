"""Scenario commands of failure detection.

One observer, one peer, times in milliseconds.

  watch [setting=value ...]              start to watch the peer
  beat [INCARNATION]                     the peer is heard of
  wait MS                                time passes, the observer looks at the end of it
  health DELTA                           the observer's own health gets better or worse
  asleep MS                              the observer itself is stopped for so long
"""

from __future__ import annotations

from detector import Detector, LocalHealth, Observer

_MS = 1_000


class DetectorScript:
    """Beats are expected every 100 ms; `execute` returns the printed lines."""

    def __init__(self) -> None:
        self.now = 0
        self.health = LocalHealth()
        self.observer = Observer(100 * _MS, 0)
        self.detector: Detector | None = None

    def execute(self, line: str) -> list[str]:
        """Runs one command line."""
        name, *arguments = line.split()
        run = getattr(self, "do_" + name, None)
        if run is None:
            raise ValueError(f"no command {name!r} in {line!r}")
        run(*arguments)
        return self._shown()

    def do_watch(self, *settings: str) -> None:
        pairs = dict(setting.split("=") for setting in settings)
        self.detector = Detector(
            self.now, interval_us=100 * _MS,
            missed_suspected=int(pairs.get("suspected", 3)), missed_dead=int(pairs.get("dead", 6)),
        )  # fmt: skip

    def do_beat(self, incarnation: str | None = None) -> None:
        life = None if incarnation is None else int(incarnation)
        self._watched().beat(self.now, life)

    def do_wait(self, passed_ms: str) -> None:
        self.now += int(passed_ms) * _MS
        self._watched().check(self.now, self.health)

    def do_health(self, delta: str) -> None:
        self.health.note(int(delta))

    def do_asleep(self, passed_ms: str) -> None:
        self.observer.tick(self.now)
        self.now += int(passed_ms) * _MS
        slept = self.observer.tick(self.now)
        self._watched().forgive(slept, self.now)
        self._watched().check(self.now, self.health)

    def _watched(self) -> Detector:
        if self.detector is None:
            raise ValueError("nobody is watched yet")
        return self.detector

    def _shown(self) -> list[str]:
        if self.detector is None:
            return []
        detector = self.detector
        return [f"{self.now // _MS} ms: {detector.state}, life {detector.incarnation}"]
