"""A worker's log records reach the program's handlers once."""

import logging
import os
import subprocess
import sys
import threading
from importlib.util import find_spec

import pytest
from processes import environment

import dsm_native as dsm
from dsm_native import mp

PRELUDE = """
import contextlib, logging, logging.handlers, sys, threading
import dsm_native as dsm, dsm_native.mp as mp

@contextlib.contextmanager
def open_pool(initializer=None, *initargs):
    with contextlib.ExitStack() as stack:
        if sys.argv[1] == "nodes":
            cluster = stack.enter_context(dsm.Cluster(nodes=2, stripes=64))
            yield stack.enter_context(dsm.Pool(2, initializer, initargs, cluster=cluster))
        else:
            yield stack.enter_context(mp.get_context(sys.argv[1]).Pool(2, initializer, initargs))

def read(name):
    with open(name) as file:
        return sorted(file.read().splitlines())
"""
HANDLERS = """
logging.basicConfig(stream=sys.stdout, format="%(name)s %(message)s")

def work(number):
    logging.getLogger(__name__).info("item %d", number, extra={"lock": threading.Lock()})
    logging.getLogger(__name__).debug("below the level")
    logging.getLogger("noisy").error("filtered")
    try:
        1 / 0
    except ZeroDivisionError:
        logging.getLogger("audit.part").exception("failed")

if __name__ == "__main__":
    memory = logging.handlers.BufferingHandler(100)
    logging.root.setLevel("INFO")
    logging.root.handlers += [memory, logging.FileHandler("plain.log", "w")]
    logging.getLogger("noisy").addFilter(lambda record: False)
    audit = logging.getLogger("audit")
    audit.propagate, audit.handlers = False, [logging.handlers.RotatingFileHandler("audit.log")]
    with open_pool() as pool:
        pool.map(work, range(3))
        seen = sorted(record.getMessage() for record in memory.buffer)
    assert seen == read("plain.log") == ["item 0", "item 1", "item 2"]
    assert [read("audit.log").count(line) for line in ("failed", "    1 / 0")] == [3, 3]
"""
OWN_SETUP = """
def add_file():
    logging.root.addHandler(logging.FileHandler("own.log"))

def use_queue(queue):
    logging.root.addHandler(logging.handlers.QueueHandler(queue))

if __name__ == "__main__":
    add_file()
    with open_pool(add_file) as pool:
        pool.apply(logging.error, ["by its own handler"])
    with mp.Manager() as manager, open_pool(use_queue, queue := manager.Queue()) as pool:
        pool.apply(logging.error, ["by its queue"])
        logging.root.handle(queue.get())
        pool.close(), pool.join()  # the manager would log a worker that is killed as it attaches
    assert read("own.log") == ["by its own handler", "by its queue"]
"""
OWN_CLASS = """
LIBRARY = '''
import logging
class Logger(logging.Logger):
    pass
logging.setLoggerClass(Logger)
log = logging.getLogger("library")
logging.setLoggerClass(logging.Logger)
log.addHandler(logging.StreamHandler())
def has_own_class():
    return type(log) is Logger
'''
if __name__ == "__main__":
    with open("library.py", "w") as file:
        file.write(LIBRARY)
    import library
    with open_pool() as pool:
        assert pool.apply(library.has_own_class)
"""
LOGURU = """
from loguru import logger
bound = logger.bind(job="a")

def work(number):
    bound.log("NOTE", "item {}", number)
    logger.debug("below the level")

if __name__ == "__main__":
    logger.remove()
    logger.level("NOTE", 25)
    logger.add(sys.stdout, level="INFO", format="{name} {extra[job]} {message}")
    logger.add((messages := []).append, level="INFO")
    with open_pool() as pool:
        pool.map(work, range(2))
    assert len(messages) == 2
"""


@pytest.fixture
def run_script(tmp_path):
    def run(source, kind):
        (script := tmp_path / "job.py").write_text(PRELUDE + source)
        options = {"env": environment(), "cwd": tmp_path, "timeout": 200, "text": True}
        ended = subprocess.run([sys.executable, script, kind], capture_output=True, **options)
        assert (ended.returncode, ended.stderr) == (0, "")
        return sorted(ended.stdout.splitlines())

    return run


@pytest.mark.parametrize("kind", ["fork", "forkserver", "spawn", "nodes"])
def test_each_kind_of_handler_gets_each_record_once(run_script, kind):
    assert run_script(HANDLERS, kind) == [f"__main__ item {number}" for number in range(3)]


@pytest.mark.parametrize("kind", ["spawn", "nodes"])
def test_initializer_that_sets_up_logging_causes_no_duplicates(run_script, kind):
    assert run_script(OWN_SETUP, kind) == []


@pytest.mark.skipif(not find_spec("loguru"), reason="loguru is not installed")
@pytest.mark.parametrize("kind", ["fork", "spawn", "nodes"])
def test_records_of_loguru_reach_the_sinks_of_the_program(run_script, kind):
    assert run_script(LOGURU, kind) == ["__main__ a item 0", "__main__ a item 1"]


def test_executor_forwards_records_and_leaves_no_thread_or_descriptor(caplog):
    def measure():
        return {*threading.enumerate()}, len(os.listdir("/proc/self/fd"))

    threads, descriptors = measure()
    with mp.get_context("fork").ProcessPoolExecutor(2) as executor:
        executor.submit(logging.getLogger("job").warning, "x" * 1_000_000).result()
        assert [len(message) for message in caplog.messages] == [1_000_000]
    assert measure()[0] <= threads
    assert measure()[1] <= descriptors


def test_nodes_follow_a_change_of_level_and_serve_nested_tasks(caplog):
    def log(text):
        logging.getLogger("job").info(text)

    with dsm.Cluster(nodes=1, stripes=64) as cluster:
        cluster.map(log, ["hidden"])
        with caplog.at_level("INFO"):
            cluster.submit(log, "plain").result()
            cluster.submit(lambda: dsm.current().submit(log, "nested").result()).result()
        cluster.submit(log, "hidden again").result()
    assert [one.getMessage() for one in caplog.records if one.name == "job"] == ["plain", "nested"]


@pytest.mark.parametrize("kind", ["spawn", "nodes"])
def test_library_creates_its_logger_with_its_own_class(run_script, kind):
    assert run_script(OWN_CLASS, kind) == []
