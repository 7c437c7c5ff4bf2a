"""Deaths, replacements and losses in the log of whichever program is there to tell them."""

from __future__ import annotations

import logging
import os
import signal

from children import Child
from processes import eventually

import dsm_native as dsm


class Told(logging.Handler):
    """Passes on what is logged."""

    def __init__(self, say):
        super().__init__()
        self.emit = lambda record: say(record.getMessage())


def test_each_death_is_logged_once_by_one_process(name):
    logger = logging.getLogger("dsm_native")

    def listen(say):
        logger.addHandler(Told(say))
        with dsm.open(name):
            say("open")
            signal.pause()

    told = []
    handler = Told(told.append)
    logger.setLevel(logging.INFO)
    with dsm.open(name, nodes=2) as cluster, Child(listen) as other:
        logger.addHandler(handler)
        try:
            assert other.hears() == "open"
            eventually(lambda: all(node.state == "alive" for node in cluster.nodes), "both serve")
            pid = cluster.nodes[1].pid
            os.kill(pid, signal.SIGKILL)

            def replaced():
                while not other.silent(0):
                    told.append(other.hears())
                return any("node 1 is served again" in text for text in told)

            eventually(replaced, "the death has its end")
            assert sum(f"node 1 (pid {pid}) died" in text for text in told) == 1
            assert sum("served again" in text for text in told) == 1
            other.kill()  # perhaps it had the log
            dead = f"client (pid {other.pid}) died"
            eventually(lambda: any(dead in text for text in told), "the next one has it")
        finally:
            logger.removeHandler(handler)
            logger.setLevel(logging.NOTSET)
