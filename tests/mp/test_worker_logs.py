"""A worker's log records reach the program's handlers once."""

import asyncio
import contextvars
import logging
import os
import subprocess
import sys
import threading
import time
import traceback
from contextlib import ExitStack, closing
from functools import partial
from importlib.util import find_spec
from logging.handlers import RotatingFileHandler

import pytest
from processes import environment, eventually

import dsm_native as dsm
from dsm_native import mp
from dsm_native._base import log_forks
from dsm_native._base.workers import log_channel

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
    def run(source, *arguments):
        (script := tmp_path / "job.py").write_text(PRELUDE + source)
        options = {"env": environment(), "cwd": tmp_path, "timeout": 200, "text": True}
        ended = subprocess.run([sys.executable, script, *arguments], capture_output=True, **options)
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


def test_executor_forwards_records_and_leaves_no_thread_or_descriptor(run_script):
    """This needs its own process, because a fork opens a pipe for each cluster that is in use."""
    source = """
import os
def measure():
    return threading.enumerate(), os.listdir("/proc/self/fd")

logging.root.addHandler(handler := logging.handlers.BufferingHandler(9))
before = measure()
with mp.get_context("fork").ProcessPoolExecutor(2) as executor:
    executor.submit(logging.getLogger("job").warning, "x" * 1_000_000).result()
    print([len(record.getMessage()) for record in handler.buffer])
assert measure() == before, (measure(), before)
"""
    assert run_script(source) == ["[1000000]"]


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


LOGURU_DEFAULTS = """
def mask(record):
    record["message"] = "masked " + record["message"].replace("abc123", "***")

def work(_):
    from loguru import logger
    try:
        1 / 0
    except ZeroDivisionError:
        logger.bind(lock=threading.Lock()).exception("token abc123")

if __name__ == "__main__":
    import loguru
    loguru.logger.remove()
    loguru.logger.configure(extra={"run": "nightly"}, patcher=mask)
    loguru.logger.add((lines := []).append, format="{extra[run]} {message}")
    with open_pool() as pool:
        pool.map(work, [0])
        (line,) = lines
    assert line.startswith("nightly masked token ***\\n") and "    1 / 0" in line, line
    assert line.record["exception"].type is ZeroDivisionError
"""
BLOCKED_HANDLER = """
import time

class Gate(logging.Handler):
    def emit(self, record):
        opened.wait()
        time.sleep(0.001)
        print(record.getMessage())

def work(number):
    logging.error("%d", number)

if __name__ == "__main__":
    opened = threading.Event()
    logging.root.addHandler(Gate())
    pool = (stack := contextlib.ExitStack()).enter_context(open_pool())
    job = pool.map_async(work, range(200))
    while not job.ready():
        time.sleep(0.01)
    opened.set()  # only the exit remains to wait for the records
"""


@pytest.mark.skipif(not find_spec("loguru"), reason="loguru is not installed")
@pytest.mark.parametrize("kind", ["fork", "spawn", "nodes"])
def test_task_that_imports_loguru_gets_the_extra_and_the_patcher_once(run_script, kind):
    assert run_script(LOGURU_DEFAULTS, kind) == []


@pytest.mark.parametrize("kind", ["fork", "nodes"])
def test_blocked_handler_delays_no_worker_and_loses_no_record(run_script, kind):
    assert run_script(BLOCKED_HANDLER, kind) == sorted(map(str, range(200)))


class SlowHandler(logging.Handler):
    running = threading.Lock()

    def __init__(self):
        super().__init__()
        self.records = []

    def emit(self, record):
        with self.running:
            time.sleep(0.01)
            self.records.append(record)


@pytest.fixture
def handler():
    logging.getLogger("slow").addHandler(handler := SlowHandler())
    yield handler
    logging.getLogger("slow").removeHandler(handler)


def log_slowly(number):
    logging.getLogger("slow").error(number)
    return number


def test_each_way_to_read_a_result_follows_its_records(handler):
    fork = mp.get_context("fork")
    with ExitStack() as stack:
        pool = stack.enter_context(fork.Pool(2))
        executor = stack.enter_context(fork.ProcessPoolExecutor(2))
        cluster = stack.enter_context(dsm.Cluster(nodes=1, stripes=64))
        on_nodes, tasks = stack.enter_context(dsm.Pool(cluster=cluster)), cluster.executor()
        maps = [pool.map, pool.imap, executor.map, cluster.map, tasks.map, on_nodes.map]
        maps += on_nodes.imap_unordered, partial(tasks.map, buffersize=2)
        maps.append(lambda call, items: (cluster.submit(call, one).result() for one in items))
        for run_map in maps:
            handler.records.clear()
            for number in run_map(log_slowly, range(3)):
                assert str(number) in [record.msg for record in handler.records], run_map
        handler.records.clear()
        job = pool.map_async(log_slowly, range(10))
        eventually(job.ready, "the map finishes")
        pool.terminate()
        assert len(handler.records) == 10


def test_result_arrives_although_a_handler_waits_for_its_reader(handler, monkeypatch):
    monkeypatch.setattr(log_forks, "STALL_S", 0.05)
    with mp.get_context("fork").Pool(1) as pool, handler.running:
        assert pool.apply(log_slowly, [7]) == 7
    eventually(lambda: handler.records, "the record is handled")


@pytest.mark.parametrize("kind", ["fork", "nodes"])
def test_event_loop_gets_a_result_while_its_handler_is_blocked(handler, monkeypatch, kind):
    async def serve():
        with handler.running:
            assert await asyncio.get_running_loop().run_in_executor(executor, log_slowly, 7) == 7

    monkeypatch.setattr(log_forks, "STALL_S", 1000)
    with ExitStack() as stack:
        if kind == "nodes":
            executor = stack.enter_context(dsm.Cluster(nodes=1, stripes=64)).executor()
        else:
            executor = mp.get_context(kind).ProcessPoolExecutor(1)
        with executor:
            asyncio.run(serve())
    assert [record.msg for record in handler.records] == ["7"]


def log_and_check_lock(number):
    return log_slowly(number), SlowHandler.running.locked()


def test_replacement_inherits_no_lock_of_a_running_handler(handler):
    with mp.get_context("fork").Pool(2, maxtasksperchild=1) as pool:
        assert pool.map(log_and_check_lock, range(12), 1) == [(one, False) for one in range(12)]


FOREIGN_FORK = """
import multiprocessing, os, time
from dsm_native._base import log_forks

class Remote(logging.Handler):
    def emit(self, record):
        with connection:
            has_started.set()
            while not (log_forks._forking or has_forked):
                time.sleep(0.001)
            with library:
                logging.getLogger("client")

def fork():
    if (pid := os.fork()) == 0:
        os._exit(connection.locked())
    return os.waitpid(pid, 0)[1]

if __name__ == "__main__":
    connection, library, has_started = threading.Lock(), threading.Lock(), threading.Event()
    log_forks.STALL_S, has_forked = 1000, False
    logging.root.addHandler(Remote())
    with open_pool() as pool:
        # A library that is imported after the pool's start takes its lock before each fork.
        import colorsys
        release = library.release
        os.register_at_fork(before=library.acquire, after_in_parent=release, after_in_child=release)
        pool.apply_async(*((logging.error, ["line"]) if sys.argv[2] == "log" else (os._exit, [1])))
        has_started.wait()
        status, has_forked = fork(), True
    print(status)
"""


@pytest.mark.parametrize("event", ["log", "death"])
def test_fork_by_the_program_inherits_no_lock_of_a_running_handler(run_script, event):
    source = "import warnings; warnings.simplefilter('ignore')" + FOREIGN_FORK
    assert run_script(source, "fork", event) == ["0"]


def test_imports_between_records_add_a_bounded_number_of_fork_handlers(monkeypatch):
    added = []
    monkeypatch.setattr(log_forks, "_module_counts", [0])
    monkeypatch.setattr(os, "register_at_fork", lambda **handlers: added.append(handlers))
    for number in range(3 * log_forks.REGISTRATIONS_MAX):
        monkeypatch.setitem(sys.modules, f"late_{number}", sys)
        with log_forks.running_handlers():
            pass
    assert len(added) == log_forks.REGISTRATIONS_MAX


def test_fork_proceeds_although_a_handler_waits_for_its_thread(handler, monkeypatch):
    monkeypatch.setattr(log_forks, "STALL_S", 0.05)
    fork = mp.get_context("fork")
    with fork.Pool(1) as pool:
        with handler.running:
            pool.apply_async(log_slowly, [7])
            eventually(lambda: log_forks._handling, "the handler runs")
            (child := fork.Process()).start()
            child.join()
        monkeypatch.undo()  # the pool's end must wait for the record
    assert child.exitcode == 0


def test_full_backlog_loses_no_record_and_retains_their_order(caplog, monkeypatch):
    monkeypatch.setattr(log_channel, "BACKLOG_BYTES", 1)
    texts = [f"{number:9999}" for number in range(500)]
    with mp.get_context("fork").Pool(1) as pool:
        pool.map(logging.getLogger("job").error, texts)
        assert caplog.messages == texts


def test_rotating_file_has_each_line_once_and_stays_within_its_limit(tmp_path):
    handler = RotatingFileHandler(tmp_path / "log", "a", 1000, 99, encoding="latin-1")
    handler.handleError = (refused := []).append
    (logger := logging.getLogger("rotating")).addHandler(handler)
    texts = [f"l\xefne {number:04}" for number in range(1000)]
    with closing(handler), mp.get_context("fork").Pool(1) as pool:
        pool.map(logger.error, [*texts[:500], "\u20ac", *texts[500:]])
    logger.removeHandler(handler)
    files = sorted(path.read_text("latin-1") for path in tmp_path.iterdir())
    assert "".join(files).splitlines() == texts
    assert [len(text) for text in files] == [990] * 10 + [100]
    assert [record.msg for record in refused] == ["\u20ac"]


job_name = contextvars.ContextVar("job", default="none")


class JobFormatter(logging.Formatter):
    def format(self, record):
        return f"{job_name.get()} {record.msg}"


class Collector(logging.Handler):
    __slots__ = ("text",)

    def emit(self, record):
        self.text += self.format(record) + ";"


class MaskingCollector(Collector):
    def emit(self, record):
        record.msg = "***"
        super().emit(record)


class BracketingCollector(Collector):
    def handle(self, record):
        self.text += "<"
        return super().handle(record)

    def format(self, record):
        assert isinstance(self.formatter, JobFormatter)
        return super().format(record) + ">"


def log_in_job(name):
    job_name.set(name)
    logging.getLogger("collected").error("line")


@pytest.mark.parametrize(
    ("kind", "formatter", "expected"),
    [
        (Collector, JobFormatter(), "a line;b line;"),
        (Collector, None, "line;line;"),
        (MaskingCollector, logging.Formatter("%(levelno)s %(message)s"), "40 ***;40 ***;"),
        (BracketingCollector, JobFormatter(), "<a line>;<b line>;"),
    ],
)
def test_custom_handler_gets_the_line_of_the_worker_and_stays_unchanged(
    monkeypatch, kind, formatter, expected
):
    (handler := kind()).setFormatter(formatter)
    handler.text, subclasses = "", kind.__subclasses__()
    handler.addFilter(has_job := lambda _: job_name.get() != "none")
    monkeypatch.setattr(logging.getLogger("collected"), "handlers", [handler])
    with mp.get_context("fork").Pool(1) as pool:
        pool.map(log_in_job, "ab")
    assert handler.text == expected
    assert (handler.formatter, handler.filters) == (formatter, [has_job])
    assert kind.__subclasses__() == subclasses


def test_close_ends_although_each_record_is_followed_by_another(monkeypatch):
    def deliver(_):
        log_channel.send_record(server.address, b"next")

    monkeypatch.setattr(log_channel, "GATHER_S", 0)
    server = log_channel.LogServer(deliver)
    deliver(None), deliver(None)
    server.start()
    (closer := threading.Thread(target=server.close, daemon=True)).start()
    eventually(lambda: not closer.is_alive(), "the server closes")
    log_channel._close_connections()


class ServiceError(Exception):
    def __init__(self, status, body):
        super().__init__(f"{status}: {body}")


class Unloadable:
    def __reduce__(self):
        return int, ("text",)

    def __str__(self):
        return "unloadable"


def log_failures():
    class LocalError(OSError):
        pass

    try:
        try:
            int(len("ab") + {}["key"])
        except KeyError as error:
            error.add_note("a note")
            members = [ServiceError(503, "busy"), LocalError(2, "absent"), error]
            raise ExceptionGroup("several", members[:2]) from error
    except ExceptionGroup:
        logging.getLogger("slow").exception("failed", extra={"parts": [Unloadable(), *members]})
        return traceback.format_exc()


def test_record_has_an_exception_that_formats_as_the_original(handler):
    with mp.get_context("fork").Pool(1) as pool:
        expected = pool.apply(log_failures)
    (record,) = handler.records
    assert "".join(traceback.format_exception(*record.exc_info)) == expected
    assert [*map(str, record.parts)] == ["unloadable", "503: busy", "[Errno 2] absent", "'key'"]
    assert type(record.parts[1]) is ServiceError
