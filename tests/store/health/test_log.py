"""One attached program logs each death, replacement and loss."""

from __future__ import annotations

import logging
import multiprocessing
import os
import signal

from children import Child
from processes import eventually, run

import dsm_native as dsm
from dsm_native._store.health.log import _LogSubscription


class ForwardingHandler(logging.Handler):
    """Forwards log records."""

    def __init__(self, send):
        super().__init__()
        self.emit = lambda record: send(record.getMessage())


def test_each_death_is_logged_once_by_one_process(name):
    logger = logging.getLogger("dsm_native")

    def listen(send):
        logger.addHandler(ForwardingHandler(send))
        with dsm.open(name):
            send("open")
            signal.pause()

    told = []
    handler = ForwardingHandler(told.append)
    logger.setLevel(logging.INFO)
    with dsm.open(name, nodes=2) as cluster, Child(listen) as other:
        logger.addHandler(handler)
        try:
            assert other.receive() == "open"
            eventually(lambda: all(node.state == "alive" for node in cluster.nodes), "both serve")
            pid = cluster.nodes[1].pid
            os.kill(pid, signal.SIGKILL)

            def replaced():
                while not other.is_silent(0):
                    told.append(other.receive())
                return any("node 1 was replaced" in text for text in told)

            eventually(replaced, "the death has its end")
            assert sum(f"node 1 (pid {pid}) died" in text for text in told) == 1
            assert sum("was replaced" in text for text in told) == 1
            other.kill()  # perhaps it had the log
            dead = f"client (pid {other.pid}) died"
            eventually(lambda: any(dead in text for text in told), "the next one has it")
        finally:
            logger.removeHandler(handler)
            logger.setLevel(logging.NOTSET)


def test_a_death_during_the_opening_is_logged(name, caplog, monkeypatch):
    subscribe = _LogSubscription.__init__

    def subscribe_and_kill(*arguments):
        subscribe(*arguments)
        other.kill()
        eventually(lambda: f"client (pid {other.pid}) died" in caplog.text, "the death is logged")

    with Child(lambda send: (dsm.open(name, nodes=1), send("open"), signal.pause())) as other:
        assert other.receive() == "open"
        monkeypatch.setattr(_LogSubscription, "__init__", subscribe_and_kill)
        with dsm.open(name):
            monkeypatch.undo()


def test_a_process_without_a_log_does_not_take_it(name, caplog):
    def open_without_handlers(send):
        logging.getLogger().handlers.clear()
        with dsm.open(name) as cluster:
            send("open")
            eventually(cluster.failures, "the first death")
            cluster._log._log_event(next(each for each in cluster.events() if "dead" in each.kind))
            send("has seen it")
            signal.pause()

    def killed():
        with Child(lambda send: (dsm.open(name), send("open"), signal.pause())) as child:
            child.receive()
            child.kill()
            child.wait()
            return child.pid

    with Child(open_without_handlers) as other:
        other.receive()
        killed()
        other.receive()
        with dsm.open(name):
            pid = killed()
            eventually(lambda: f"client (pid {pid}) died" in caplog.text, "it is logged here")
            other.kill()  # so that this process is the last to leave
            other.wait()


def test_a_cluster_without_nodes_notices_deaths_and_frees_their_views(name):
    with dsm.open(name) as cluster:
        cluster["model"] = bytes(1 << 20)

        def hold_view(send):
            view = cluster.default.view("model")
            send(len(view))
            signal.pause()

        with Child(hold_view) as child:
            child.receive()
            child.kill()
            child.wait()
        eventually(lambda: len(cluster.stats()["participants"]) == 1, "its pins have gone")
        assert [failure.pid for failure in cluster.failures()] == [child.pid]


def test_process_that_closes_with_a_view_is_not_logged_as_dead(name):
    with dsm.open(name) as cluster:
        cluster["model"] = bytes(1 << 20)
        view = cluster.default.view("model")
        child = multiprocessing.get_context("fork").Process(target=len, args=(view,))
        child.start()
        child.join()
        eventually(lambda: len(cluster.stats()["participants"]) == 1, "its pins have gone")
        assert cluster.events() == []


def test_nodes_that_end_with_their_cluster_have_not_died(caplog):
    """The process that cleans up after a killed client also checks the nodes."""
    for _ in range(8):
        with dsm.Cluster(nodes=3, stripes=64) as cluster:
            for _ in range(3):
                with Child(lambda send: (send(len(cluster.default)), signal.pause())) as child:
                    child.receive()
                    child.kill()
                    child.wait()
    assert "client (pid" in caplog.text
    assert ": node " not in caplog.text


FORK_DURING_IMPORT = """
import os, sys, threading
from dsm_native._base.threads import importing

assert "logging" not in sys.modules
forking, holding = threading.Event(), threading.Event()
os.register_at_fork(before=forking.set)  # runs between the handlers of logging and of the package
import logging

def import_in_background():
    with importing:
        holding.set()
        forking.wait()
        logging.getLogger("created by an import")

threading.Thread(target=import_in_background).start()
holding.wait()
if os.fork() == 0:
    logging.getLogger("child")
    os._exit(0)
assert os.wait()[1] == 0
"""


def test_a_fork_does_not_deadlock_with_a_background_import_that_creates_a_logger():
    result = run(FORK_DURING_IMPORT)
    assert (result.returncode, result.stderr) == (0, "")
