"""A forked worker's record gives the line that it gives in the standard pool."""

import subprocess
import sys
from importlib.util import find_spec

import pytest
from processes import environment

PROGRAM = """
import contextlib, contextvars, logging, logging.handlers, multiprocessing, os, sys
import dsm_native.mp

job, context = contextvars.ContextVar("job", default="-"), lambda name: contextlib.nullcontext()
log, stack = logging.getLogger("job"), contextlib.ExitStack()
rotating = logging.handlers.RotatingFileHandler("job.log", maxBytes=1 << 20)

initialize = None

def add_job(record):
    record.job = job.get()
    return "hidden" not in record.getMessage()

def work(name):
    job.set(name)
    with context(name):
        log.warning("hidden")
        try:
            int(name)
        except ValueError:
            log.exception("cannot convert")

{setup}

def run(module):
    with module.get_context("fork").Pool(1, initialize) as pool:
        pool.map(work, ["first", "second"])
    print(open("job.log").read(), "---", flush=True)
    os.truncate("job.log", 0)

with stack:
    for module in multiprocessing, dsm_native.mp:
        run(module)
"""
FORMAT = """
def configure(handler, formatter=None):
    handler.addFilter(add_job)
    handler.setFormatter(formatter or logging.Formatter("%(job)s %(funcName)s %(message)s"))
    logging.root.addHandler(handler)
"""
LOGURU = """
from loguru import logger
logger.remove()
line = "{extra} {name}:{function}:{line} {message}"
logger.add("job.log", format=line, rotation="1 MB", backtrace=False)
context = lambda name: logger.contextualize(job=name)
"""
SETUPS = {
    "logging": "configure(rotating)",
    "pythonjsonlogger": """
from pythonjsonlogger.json import JsonFormatter
configure(rotating, JsonFormatter("%(job)s %(message)s"))
""",
    "tqdm": """
from tqdm.contrib.logging import logging_redirect_tqdm
configure(logging.StreamHandler(sys.stdout))
stack.enter_context(logging_redirect_tqdm())
logging.root.handlers[0].addFilter(add_job)
""",
    "rich": """
from rich.logging import RichHandler
configure(RichHandler(show_time=False, rich_tracebacks=True))
""",
    "structlog": """
import structlog
from structlog.stdlib import LoggerFactory, ProcessorFormatter
shared = [structlog.contextvars.merge_contextvars, ProcessorFormatter.wrap_for_formatter]
steps = [ProcessorFormatter.remove_processors_meta]
steps += [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
structlog.configure(shared, logger_factory=LoggerFactory())
configure(rotating, ProcessorFormatter(processors=steps))
log = structlog.get_logger()
context = lambda name: structlog.contextvars.bound_contextvars(job=name)
""",
    "loguru": LOGURU + "log = logger",
    "loguru behind logging": LOGURU
    + """
import inspect
class Bridge(logging.Handler):
    def emit(self, record):
        depth = [one.filename for one in inspect.stack()].index(record.pathname, 1)
        logger.opt(depth=depth, exception=record.exc_info).error(record.getMessage())
def initialize():  # the program would run it without the worker's frames and context
    logging.root.handlers = [Bridge()]
initialize()
""",
}


@pytest.mark.parametrize("library", SETUPS)
def test_line_has_the_context_and_the_traceback_of_the_standard_pool(tmp_path, library):
    if not find_spec(library.split()[0]):
        pytest.skip(f"{library} is not installed")
    (script := tmp_path / "job.py").write_text(PROGRAM.replace("{setup}", FORMAT + SETUPS[library]))
    options = {"env": environment(), "cwd": tmp_path, "timeout": 200, "text": True}
    ended = subprocess.run([sys.executable, script], capture_output=True, **options)
    assert (ended.returncode, ended.stderr) == (0, "")
    standard, ours, _ = ended.stdout.split("---\n")
    assert ours == standard
    assert all(part in ours for part in ("second", "cannot convert", "ValueError"))
