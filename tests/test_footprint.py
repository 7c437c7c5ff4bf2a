"""Each entry point changes its process exactly as the table in docs/limits.md says."""

from __future__ import annotations

import importlib.util
import json
import re
import subprocess
import sys
import time
from collections import Counter
from contextlib import contextmanager

import pytest
from footprint_probe import ENTRIES
from processes import ROOT, TESTS, TIMEOUT_S, environment

LIBRARIES = {"dsm_native.joblib_backend": "joblib", "dsm_native.torch": "torch"}


def read_table():
    """Return the changes of each entry point, as counts by column and name."""
    page = (ROOT / "docs/limits.md").read_text()
    header, _, *rows = page[page.index("| Entry point |") :].partition("\n\n")[0].splitlines()
    columns, table = [cell.strip() for cell in header.split("|")[3:-1]], {}
    for row in rows:
        entries, included, *cells = (re.findall("`(.+?)`", cell) for cell in row.split("|")[1:-1])
        own = [(column, one) for column, cell in zip(columns, cells, strict=True) for one in cell]
        table |= dict.fromkeys(entries, sum(map(table.__getitem__, included), Counter(own)))
    return table


@contextmanager
def probing(name, folder, library, *entries):
    """Yield a function that runs a statement after the entry points, and returns all changes."""
    if library and not importlib.util.find_spec(library):
        pytest.skip(f"{library} is not installed")
    with subprocess.Popen(
        [sys.executable, TESTS / "footprint_probe.py", name, folder, library, *entries],
        env=environment(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1"),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as probe:

        def list_changes(statement=""):
            print(statement, file=probe.stdin, flush=True)
            return json.loads(probe.stdout.readline())

        yield list_changes
    assert probe.returncode == 0


def compare(changes, listed):
    """Return the changes that the page lacks, and those that only the page has."""
    found = Counter((column, change.partition(":")[0]) for column, change in changes)
    return sorted(name for _, name in found - listed), sorted(name for _, name in listed - found)


def expect_changes(list_changes, listed, unlisted=(), absent=()):
    deadline = time.monotonic() + TIMEOUT_S
    # Some threads and processes start late, and others run only briefly.
    while (found := compare(changes := list_changes(), listed)) != ([*unlisted], [*absent]):
        assert time.monotonic() < deadline, f"unlisted: {found[0]}, absent: {found[1]}; {changes}"
        time.sleep(0.1)


def test_page_lists_the_entry_points_that_are_tested():
    assert {*read_table()} == {*ENTRIES}


@pytest.mark.parametrize("entry", ENTRIES)
def test_entry_point_makes_exactly_the_listed_changes(name, tmp_path, entry):
    with probing(name, tmp_path, LIBRARIES.get(entry, ""), entry) as list_changes:
        expect_changes(list_changes, read_table()[entry])


def test_shared_and_frozen_values_change_nothing_in_pytorch(name, tmp_path):
    entries = "dsm.freeze", "dsm.share", "dsm.open_frozen"
    with probing(name, tmp_path, "torch", *entries) as list_changes:
        list_changes("kept = dsm.freeze(torch.from_numpy(dsm.zeros(20_000)))")
        expect_changes(list_changes, listed := read_table()["dsm.share"])
        list_changes("torch.UntypedStorage._share_fd_cpu_ = lambda self: None")  # a planted patch
        expect_changes(list_changes, listed, ["torch.storage.UntypedStorage._share_fd_cpu_"])


PLANTED = {
    "sys.meta_path": "sys.meta_path.append(type('Finder', (), {'find_spec': lambda *_: None}))",
    "sys.path_hooks": "sys.path_hooks.reverse()",
    "sys.path": "sys.path.append('/plugins')",
    "SIGUSR1": "signal.signal(signal.SIGUSR1, print)",
    "SIGUSR2": "faulthandler.register(signal.SIGUSR2)",  # invisible to `signal.getsignal`
    "queue.Queue.put": "queue.Queue.put = lambda *_: None",
    "sys.excepthook": "sys.excepthook = print",
    "threading.excepthook": "threading.excepthook = print",
    "atexit": "atexit.register(int)",
    "poller": "threading.Thread(target=threading.Event().wait, name='poller', daemon=True).start()",
    "cat": "enter(subprocess.Popen(['cat'], stdin=subprocess.PIPE))",
    "os.environ['MODE']": "os.environ['MODE'] = 'fast'",
    "RLIMIT_CPU": "resource.setrlimit(resource.RLIMIT_CPU, (999, 999))",
    "gc": "gc.freeze()",
    "copyreg.pickle": "copyreg.pickle(numpy.ndarray, print)",
    "ForkingPickler.register": "multiprocessing.reduction.register(numpy.ndarray, print)",
    "random.seed": "random.random()",
    "socket.setdefaulttimeout": "socket.setdefaulttimeout(999)",
    "signal.set_wakeup_fd": "signal.set_wakeup_fd(os.pipe2(os.O_NONBLOCK)[1])",
    "sys.stderr": "sys.stderr = io.StringIO()",
    "logger dsm_native": "logging.getLogger('dsm_native').addHandler(logging.NullHandler())",
}


def test_planted_side_effects_and_a_stale_entry_are_reported(name, tmp_path):
    listed = read_table()["import dsm_native"] + Counter([("Threads", "retired")])
    with probing(name, tmp_path, "") as list_changes:
        list_changes("; ".join(PLANTED.values()))
        expect_changes(list_changes, listed, sorted(PLANTED), ["retired"])
