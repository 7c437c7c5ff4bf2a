"""The bar that `progress=True` shows."""

import subprocess
import sys

import pytest
from processes import TIMEOUT_S, run

import dsm_native as dsm
from dsm_native._base.progress import open_progress


def test_bar_appears_before_the_first_step(capsys):
    with open_progress(True, 4) as advance:
        assert "0/4" in capsys.readouterr().err
        advance(4)
    assert "4/4" in capsys.readouterr().err


def test_bar_leaves_no_thread_and_fixes_no_start_method():
    source = """
import multiprocessing, threading
from dsm_native._base.progress import Bar
with Bar(1): pass
print(threading.active_count(), multiprocessing.get_start_method(allow_none=True))
"""
    assert subprocess.check_output([sys.executable, "-c", source], timeout=TIMEOUT_S) == b"1 None\n"


def test_warning_does_not_share_a_line_with_the_bar():
    source = """
from dsm_native._base.log import warn
from dsm_native._base.progress import Bar
with Bar(2): warn("a worker died")
"""
    assert "a worker died" in run(source).stderr.splitlines()  # which also splits at "\r"


def test_progress_of_another_type_is_refused():
    with pytest.raises(dsm.UsageError, match="progress must be"), open_progress("yes", 1):
        pass
