"""The output of tasks arrives intact, or the submitter learns of the loss."""

import subprocess
import sys
from unittest import mock

from processes import environment

from dsm_native._tasks.nodes import output


def run(source, stdout=subprocess.PIPE):
    command = [sys.executable, "-c", f"import ctypes, os, subprocess, dsm_native as dsm\n{source}"]
    variables = environment(PYTHONUNBUFFERED="")
    return subprocess.run(
        command, env=variables, stdout=stdout, stderr=subprocess.PIPE, timeout=100, check=True
    )


def test_full_disk_is_reported_once(name):
    with open("/dev/full", "w") as full:
        ended = run(f"dsm.open({name!r}, nodes=1).map(print, range(9))", full)
    assert ended.stderr.count(b"No space left") == 1


def test_backlog_is_written_in_atomic_pieces_of_whole_lines():
    file = mock.Mock(**{"write.side_effect": len})
    output._write_lines(file, b"ab\ncd\nef\n123456789\nx", 7)
    pieces = [call.args[0] for call in file.write.call_args_list]
    assert pieces == [b"ab\ncd\n", b"ef\n", b"1234567", b"89\nx"]


def test_print_bypasses_a_redirected_descriptor(name, tmp_path):
    ended = run(f"""
def task():
    with open("{tmp_path}/log", "w") as log:
        saved = os.dup(1)
        os.dup2(log.fileno(), 1)
        print("logged")
        os.dup2(saved, 1)
    print("shown")
dsm.open({name!r}, nodes=1).submit(task).result()
""")
    assert ended.stdout == b"logged\nshown\n"
