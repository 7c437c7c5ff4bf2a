"""A map whose items take 1 ms and log a line each, against the standard forked pool.

The time includes the handling of the last record. A busy program computes in Python until the map
is ready, and a threaded one does that in a second thread until the map has returned. The lines
go to a rotating file, or to a file in place of the terminal.
"""

import contextlib
import functools
import importlib.util
import logging
import logging.handlers
import multiprocessing
import os
import statistics
import tempfile
import threading
import time
from collections.abc import Callable

import dsm_native.mp
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target

LIBRARIES = "logging", "pythonjsonlogger", "structlog", "loguru", "rich", "tqdm"
PROGRAMS = "idle", "busy", "threaded"
ROWS = {(name, how): f"worker_logs_{name}_{how}" for name in LIBRARIES for how in PROGRAMS}
TARGETS = tuple(
    Target(row, f"map of 1 ms items that log through {name}, {how} program / Pool", 1.2, 1.1)
    for (name, how), row in ROWS.items()
)
ITEM_S, ITEMS_PER_WORKER, FILE_BYTES = 0.001, 500, 1 << 30

log: Callable[[str], object] = logging.info  # the forked workers inherit it


def configure(library: str, path: str, stack: contextlib.ExitStack) -> Callable[[str], object]:
    """Set up a library until the stack closes, and return its function for a line."""
    logging.root.setLevel(logging.INFO)
    stack.callback(logging.root.handlers.clear)
    if library == "loguru":
        from loguru import logger

        logger.remove()
        stack.callback(logger.remove, logger.add(path, rotation=FILE_BYTES))
        return logger.info
    if library in ("rich", "tqdm"):
        file = stack.enter_context(open(path, "w"))  # noqa: SIM115 - the stack closes it
        stack.enter_context(contextlib.redirect_stderr(file))
        return configure_terminal(library, stack)
    logging.root.addHandler(handler := logging.handlers.RotatingFileHandler(path, "a", FILE_BYTES))
    stack.callback(handler.close)
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    if library == "pythonjsonlogger":
        from pythonjsonlogger.json import JsonFormatter

        handler.setFormatter(JsonFormatter("%(asctime)s %(levelname)s %(message)s"))
    if library == "structlog":
        from structlog import processors, stdlib, wrap_logger

        handler.setFormatter(stdlib.ProcessorFormatter(processors.JSONRenderer()))
        steps = [processors.TimeStamper(), stdlib.ProcessorFormatter.wrap_for_formatter]
        return wrap_logger(logging.root, steps).info
    return logging.info


def configure_terminal(library: str, stack: contextlib.ExitStack) -> Callable[[str], object]:
    if library == "rich":
        from rich.console import Console
        from rich.logging import RichHandler

        logging.root.addHandler(RichHandler(console=Console(stderr=True)))
    else:
        from tqdm.contrib.logging import logging_redirect_tqdm

        logging.root.addHandler(logging.StreamHandler())
        stack.enter_context(logging_redirect_tqdm())
    return logging.info


def work(number: int) -> None:
    end = time.thread_time() + ITEM_S
    while time.thread_time() < end:
        pass
    log(f"item {number} is done")


def compute_until(is_done: Callable[[], bool]) -> None:
    while not is_done():
        sum(number * number for number in range(20_000))


def time_map(module, how: str, per_worker: int) -> float:
    workers, has_returned = min(len(os.sched_getaffinity(0)), 4), threading.Event()
    with module.get_context("fork").Pool(workers) as pool, contextlib.ExitStack() as stack:
        pool.map(work, range(workers))
        if how == "threaded":
            (thread := threading.Thread(target=compute_until, args=[has_returned.is_set])).start()
            stack.callback(thread.join)
            stack.callback(has_returned.set)
        start, job = time.perf_counter(), pool.map_async(work, range(workers * per_worker))
        if how == "busy":
            compute_until(job.ready)
        job.get()
        return time.perf_counter() - start


def measure(quick: bool) -> Findings:
    global log
    findings = Findings()
    for (library, how), row in ROWS.items():
        if not importlib.util.find_spec(library):
            findings.unmeasured[row] = f"{library} is not installed"
            continue
        with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
            log = configure(library, f"{folder}/log", stack)
            per_worker = 5 if quick else ITEMS_PER_WORKER
            run = functools.partial(time_map, how=how, per_worker=per_worker)
            rounds = [(run(dsm_native.mp), run(multiprocessing)) for _ in range(1 if quick else 3)]
        ours, theirs = map(list, zip(*rounds, strict=True))
        note = "ours {:.3g} s, Pool {:.3g} s".format(*map(statistics.median, (ours, theirs)))
        findings.figures[row] = ratio(ours, theirs, note)
        findings.raw[row] = {"ours": ours, "peer": theirs}
    return findings
