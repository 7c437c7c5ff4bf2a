"""A view keeps its value after any order of forks, closes and exits."""

from __future__ import annotations

import subprocess
import sys

import pytest
from processes import environment, eventually

import dsm_native as dsm
from dsm_native._tools.cli.service import stop

SIZE = 100_000
# After each fork, the parent drops its views and exits. The last child checks its own.
READER = """
import gc, os, sys, dsm_native as dsm
cluster = dsm.attach(sys.argv[1])
views = [cluster.default.view(key) for key in range(40)][::13]

def check():
    os.write(1, b".")
    os.read(0, 1)
    os.write(1, b"+" if all(view == b"v" * len(view) for view in views) else b"-")
    os._exit(0)

def hand_over():
    done, notify = os.pipe()
    if os.fork():
        views.clear()
        os._exit(0)
    os.close(notify)
    os.read(done, 1)

for step in sys.argv[2:]:
    if step == "close":
        cluster.close()
    elif step == "drop":
        del cluster
        gc.collect()
    elif step == "use":
        cluster.default.view(1)
    else:
        hand_over()
check()
"""
ORDERS = ["close fork", "drop fork", "close fork fork", "fork close fork", "fork use drop fork"]


def count_pins(cluster):
    return sum(process["pins"] for process in cluster._handle.participants())


@pytest.mark.parametrize("steps", ORDERS)
def test_view_is_unchanged_in_the_last_descendant(name, steps):
    command = [sys.executable, "-W", "ignore", "-c", READER, name, *steps.split()]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with dsm.open(name) as cluster:
        cluster.default.put_many(dict.fromkeys(range(40), b"v" * SIZE))
        with subprocess.Popen(command, env=environment(), **pipes) as reader:
            assert reader.stdout.read(1) == b"."
            assert count_pins(cluster) == 4
            for _ in range(3):
                cluster.default.put_many(dict.fromkeys(range(40), b"x" * SIZE))
            reader.stdin.close()
            assert reader.stdout.read() == b"+"
        eventually(lambda: count_pins(cluster) == 0, "the pins of the exited reader are released")


def test_pins_wait_for_a_child_that_starts_after_its_parent_has_exited(name):
    """A fork handler that precedes the package's makes the child wait for its input."""
    source = """if True:
        import ctypes, os, sys
        libc = ctypes.CDLL(None)
        getattr(libc, "__register_atfork")(None, None, libc.getchar, None)
        import dsm_native as dsm
        view = dsm.attach(sys.argv[1]).default.view("key")
        if not os.fork():
            print(view == b"v" * len(view), flush=True)
        os._exit(0)
    """
    command = [sys.executable, "-W", "ignore", "-c", source, name]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with dsm.open(name, linger=600) as cluster:
        cluster["key"] = b"v" * SIZE
    try:
        with subprocess.Popen(command, env=environment(), **pipes) as reader:
            assert reader.wait() == 0
            with dsm.open(name) as cluster:
                eventually(lambda: count_pins(cluster) <= 1, "the parent is retired")
                for _ in range(3):
                    cluster["key"] = b"x" * SIZE
                assert reader.communicate()[0] == b"True\n"
    finally:
        stop(name)


@pytest.mark.skipif(sys.version_info >= (3, 13), reason="a fork needs PyOS_BeforeFork there")
def test_fork_by_c_code_protects_the_views_of_the_child(name):
    source = """if True:
        import ctypes, os, sys, dsm_native as dsm
        with dsm.open(sys.argv[1]) as cluster:
            cluster["key"] = b"v" * 100_000
            view, (done, notify) = cluster.default.view("key"), os.pipe()
            if not (child := ctypes.PyDLL(None).fork()):
                ctypes.pythonapi.PyOS_AfterFork_Child()
                os.read(done, 1)
                os._exit(view != b"v" * 100_000)
            del view
            for _ in range(3):
                cluster["key"] = b"x" * 100_000
            os.write(notify, b".")
            assert os.waitpid(child, 0)[1] == 0
    """
    subprocess.run([sys.executable, "-c", source, name], env=environment(), check=True, timeout=60)
