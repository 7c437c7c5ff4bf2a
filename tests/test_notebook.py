"""A real notebook kernel: rerun cells, interrupts and a killed kernel."""

from __future__ import annotations

import re
import time

import pytest
from processes import ROOT, await_removal

manager = pytest.importorskip("jupyter_client.manager", reason="needs ipykernel (extra `test`)")


@pytest.fixture
def kernel(tmp_path_factory, monkeypatch):
    """A kernel that shares neither TCP ports nor IPython's history file with other tests."""
    folder = tmp_path_factory.mktemp("k")  # the path of a socket must be short
    monkeypatch.setenv("IPYTHONDIR", str(folder))
    kernel = manager.KernelManager(kernel_name="python", transport="ipc", ip=str(folder / "s"))
    kernel.start_kernel()
    client = kernel.client()
    try:
        client.start_channels()
        client.wait_for_ready(timeout=100)
        yield kernel, client
    finally:
        client.stop_channels()
        kernel.shutdown_kernel(now=True)


def cell(client, source, interrupt=None):
    """Run a cell, and return its output or the name of its error."""
    printed = []

    def on_message(message):
        if message["msg_type"] == "stream":
            printed.append(message["content"]["text"])
            if interrupt is not None and len(printed) == 1:  # a line may arrive in two messages
                interrupt()

    # With `stop_on_error`, the kernel also aborts a cell that arrives just after a failed one.
    reply = client.execute_interactive(
        source, stop_on_error=False, output_hook=on_message, timeout=100
    )
    reply = reply["content"]
    return reply.get("ename") or "".join(printed).strip()


def test_cells_run_again_and_are_interrupted(name, kernel):
    manager, client = kernel
    begin = f"import time, dsm_native as dsm\ncluster = dsm.open({name!r}, nodes=2)"
    for number in (1, 2):
        assert cell(client, begin) == ""
        assert cell(client, "print(cluster.default.add('runs'))") == str(number)
    assert (
        cell(client, "def double(n): return 2 * n\nprint(cluster.map(double, [1, 2]))") == "[2, 4]"
    )
    long = "print('begun', flush=True); cluster.map(lambda n: time.sleep(60), range(9))"
    start = time.monotonic()
    assert cell(client, long, manager.interrupt_kernel) == "KeyboardInterrupt"
    assert cell(client, "print(cluster.map(double, [3, 4]))") == "[6, 8]"
    assert time.monotonic() - start < 40  # not until the first tasks had ended
    assert cell(client, "cluster.close(); cluster.close()") == ""
    await_removal(name)


def test_a_class_that_is_defined_again_is_the_new_one_everywhere(name, kernel):
    _, client = kernel
    assert cell(client, f"import dsm_native as dsm\ncluster = dsm.open({name!r}, nodes=2)") == ""
    ask = "print(cluster.submit(total, 0).result(), cluster['order'].total())"
    for factor in (2, 3):
        define = (
            "class Order:\n"
            "    def __init__(self, price): self.price = price\n"
            f"    def total(self): return {factor} * self.price"
        )
        assert cell(client, define) == ""
        if factor == 2:
            assert cell(client, "cluster['order'] = Order(10)") == ""
            total = "def total(_): return dsm.current()['order'].total()"
            assert cell(client, total) == ""
        assert cell(client, ask) == f"{factor}0 {factor}0"
    same = "cluster.submit(lambda order: type(dsm.current()['order']) is type(order), Order(1))"
    assert cell(client, f"print({same}.result())") == "True"
    back = "print(type(cluster.submit(lambda _: Order(1), 0).result()) is Order)"
    assert cell(client, back) == "True"
    assert cell(client, "cluster.close()") == ""
    await_removal(name)


def test_progress_bar_without_ipywidgets_gives_no_warning(kernel):
    _, client = kernel
    start = "import sys, dsm_native as dsm\nsys.modules['ipywidgets'] = None\n"
    printed = cell(client, f"{start}with dsm.Cluster(1) as c: c.map(abs, [1], progress=True)")
    assert "1/1" in printed
    assert "Warning" not in printed


def test_the_cells_of_the_documents(name, kernel):
    _, client = kernel
    page = (ROOT / "docs" / "tasks.md").read_text().replace('"shop"', repr(name))
    cells = re.findall(r"```python\n(.*?)```(?:\n\n```text\n(.*?)```)?", page, re.DOTALL)
    assert cell(client, cells[0][0]) == ""
    replaced = cell(client, "cluster.map(abs, [1]); print(cluster.name)")
    assert replaced.startswith("anon."), replaced
    for source, printed in cells:  # the first one again, as the page allows
        assert cell(client, source) == printed.strip()
    await_removal(replaced)
    assert cell(client, "cluster.close(); cluster.close()") == ""
    await_removal(name)


DECODING = """
import ctypes, resource, time
import dsm_native.mp as mp
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
pool = mp.Pool(2, task_timeout=2)

def decode(number, width):
    if number == 20:
        ctypes.string_at(0)
    while number == 30:
        time.sleep(1)
    return width // (number - 10)
"""


def test_one_map_of_a_pool_returns_an_error_a_crash_and_a_timeout(kernel):
    _, client = kernel
    assert cell(client, DECODING) == ""
    source = """
width = 80
with pool:
    results = pool.map(lambda n: decode(n, width), range(50), progress=True, return_exceptions=True)
errors = [one for one in results if isinstance(one, Exception)]
"""
    assert "50/50" in cell(client, source)
    source = 'print(*((type(e).__name__, "in decode" in f"{e}{e.__cause__}") for e in errors))'
    expected = "('ZeroDivisionError', True) ('WorkerLostError', True) ('TaskTimeoutError', True)"
    assert cell(client, source) == expected
