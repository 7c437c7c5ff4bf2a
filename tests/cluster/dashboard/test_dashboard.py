"""The dashboard: access control, contents, and rendering in a browser."""

from __future__ import annotations

import contextlib
import errno
import http.client
import os
import re
import shutil
import signal
import socket
import socketserver
import subprocess
import threading
import time
from functools import partial
from urllib.parse import urlsplit

import pytest
from children import Child
from processes import eventually

import dsm_native as dsm
from dsm_native._cluster.dashboard.history import Bar, Lane, Load
from dsm_native._cluster.dashboard.server import CONNECTIONS_MAX, Dashboard
from dsm_native._cluster.dashboard.stream import Stream
from dsm_native._native.tasks.mailbox import Mailbox, progress

WICKED = "<script>alert('x')</script>"


def ask(page, path="/?token={token}", host=None, method="GET", **headers):
    connection = http.client.HTTPConnection("127.0.0.1", page.port, timeout=20)
    try:
        headers["Host"] = f"127.0.0.1:{page.port}" if host is None else host
        connection.request(method, path.format(token=page.token), headers=headers)
        answer = connection.getresponse()
        return answer.status, answer.read().decode(), dict(answer.getheaders())
    finally:
        connection.close()


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        ({}, 200),
        ({"host": "localhost:8080"}, 200),  # through an SSH tunnel
        ({"path": "/"}, 403),
        ({"path": "/?token=x"}, 403),
        ({"path": "/events?token="}, 403),
        ({"path": "/metrics"}, 403),
        ({"host": "evil.example"}, 421),  # a foreign name that resolves to 127.0.0.1
        ({"host": "127.0.0.1.evil.example:80"}, 421),
        ({"host": ""}, 421),
        ({"path": f"/{WICKED}?token={{token}}".replace(" ", "")}, 404),
        ({"method": "POST"}, 501),
        ({"method": "DELETE"}, 501),
    ],
)
def test_access_needs_the_token_and_is_read_only(shared, request_, status):
    got, text, headers = ask(shared.dashboard(), **request_)
    assert got == status
    if status != 200:
        assert text == ""
        assert not any("evil" in value or "script" in value for value in headers.values())
    else:
        assert "default-src 'none'" in headers["Content-Security-Policy"]


def test_page_escapes_names_chosen_by_users(cluster):
    cluster.region(WICKED, consistency="eventual")["a"] = 1
    with cluster.lock(WICKED), cluster.region("shop").lock(WICKED):
        cluster.queue(WICKED).put(1)
        wicked = type(WICKED, (), {"__call__": lambda self, _: time.sleep(0.01)})()
        wicked.__qualname__ = WICKED
        cluster.map(wicked, range(4))
        _, text, _ = ask(cluster.dashboard())
    assert "&lt;script&gt;alert" in text
    assert WICKED not in text
    assert text.count("<script") == 1


def test_page_reports_activity(cluster):
    jobs, lock, over = cluster.queue("jobs"), cluster.lock("printer"), threading.Event()
    waiter = threading.Thread(target=lambda: over.set() if jobs.get() else None)
    waiter.start()
    victim = cluster.nodes[1].pid
    os.kill(victim, signal.SIGKILL)
    view = cluster.region("prices").setdefault("a", b"x" * 100_000) and None
    view = cluster.region("prices").view("a")
    with lock:
        page = cluster.dashboard()

        def shows_progress():
            _, text, _ = ask(page)
            cells = [
                re.findall(r"<td.*?>(.*?)</td>", row) for row in re.findall(r"<tr>(.*?)</tr>", text)
            ]
            return (
                ["lock printer", f"pid {os.getpid()}", "–"] in cells
                and ["jobs", "0", "0", f"pid {os.getpid()}"] in cells
                and [f"pid {os.getpid()}", "owner", "1"] in cells
                and any(row[1:3] == [f"node 1, pid {victim}", "SIGKILL"] for row in cells if row)
            )

        eventually(shows_progress, "lock, waiter, pin and death are told")
    del view
    jobs.put(1)
    waiter.join(20)
    assert over.is_set()
    cluster.close()
    with pytest.raises(OSError, match="refused"):
        ask(page)


def rows_of(page):
    text = ask(page)[1]
    return text, [
        re.findall(r"<td.*?>(.*?)</td>", row) for row in re.findall(r"<tr>(.*?)</tr>", text)
    ]


@pytest.mark.parametrize("mapped", [False, True])
@pytest.mark.sampled(1)
def test_the_page_shows_the_backlog_and_progress_of_all_processes(cluster, mapped):
    gate, page = cluster.event("gate"), cluster.dashboard()
    submitted = cluster.event("submitted")  # the count starts again whenever no task is left

    def render(number):
        (submitted if number < 10 else gate).wait()

    def submit(_say):
        if mapped:
            submitted.set()
            cluster.map(render, range(5000))
        else:
            futures = [cluster.submit(render, number) for number in range(5000)]
            submitted.set()
            for future in futures:
                future.result()

    def shown():
        text, rows = rows_of(page)
        running, queued = re.search(r"<b>([\d,]+) \+ ([\d,]+)</b>", text).groups()
        left = int(running) + int(queued.replace(",", ""))
        row = ["render", f"{5000 - left} of 5,000", f"{left:,}"]
        return 4990 <= left < 5000 and row in [cells[:3] for cells in rows]

    with Child(submit):
        submitted.wait()  # this can take longer than the timeout below
        eventually(shown, "the other process's tasks are shown")
    eventually(lambda: "of 5,000</td>" not in ask(page)[1], "a dead process has no tasks")
    gate.set()


def test_the_page_shows_hit_ratios_of_all_processes_and_the_memory_limit(cluster):
    cache, page = cluster.cache("prices", maxsize=50), cluster.dashboard()
    cache["tea"] = 1
    assert cache.get("milk") is None

    def read(send):
        send([cache["tea"] for _ in range(3)])
        signal.pause()

    with Child(read) as child:
        child.receive()
        row = ["prices", "75.0%", "4", "1", "50 entries"]
        eventually(lambda: row in rows_of(page)[1], "both processes' reads are counted once")
    limit, taken = re.search(r'limit of.*?max="(\d+)" value="(\d+)"', ask(page)[1]).groups()
    assert 0 < int(taken) < int(limit) <= shutil.disk_usage("/dev/shm").total


def test_bars_distinguish_waiting_from_working():
    """A long task has its own bar, with a paler part for waiting. Short tasks are summed."""
    lane = Lane(loads=[Load(92.0, 94.0, 0.5)])
    lane.bars += [Bar("busy", 80.0, 85.0, 0.0), Bar("idle", 86.0, 90.0, 0.9, failed=True)]
    drawn = Stream().draw({3: lane}, 100.0, [(3, 95.0, 96.0, "process 7 died")])
    assert "<title>busy: 5 s</title>" in drawn
    assert "<title>idle: 4 s, 90% of it waiting, failed</title>" in drawn
    assert drawn.count('class="waits"') == 1
    assert "<title>process 7 died</title>" in drawn
    heights = {float(high) for high in re.findall(r'class="short".*?height="([\d.]+)"', drawn)}
    assert max(heights) == 11  # half of a lane


def test_long_tasks_are_traced_with_the_time_that_they_waited(cluster):
    def work(seconds):
        end = time.thread_time() + seconds
        while time.thread_time() < end:
            pass

    def fail(_):
        time.sleep(0.03)
        raise ValueError

    cluster.map(work, [0.05])
    cluster.map(time.sleep, [0.05])
    with pytest.raises(ValueError, match="raised for item 0"):
        cluster.map(fail, [1])

    def traced():
        return [task for node in range(3) for task in Mailbox(cluster._handle, node).traced(0)[1]]

    eventually(lambda: len(traced()) == 3, "all three are written")
    tasks = {name: rest for name, *rest in traced()}
    _, seconds, processor, failed = tasks["work"]
    assert 0.05 <= processor <= seconds
    assert not failed
    assert tasks["sleep"][2] < 0.03 <= tasks["sleep"][1]
    assert tasks["fail"][3]


def test_browser_shows_and_refreshes_the_page(cluster):
    browser = shutil.which("chromium")
    if browser is None:
        pytest.skip("there is no chromium: apt-get install chromium")
    page = cluster.dashboard()
    with subprocess.Popen(
        [browser, "--headless=new", "--no-sandbox", "--disable-gpu", "--enable-logging=stderr",
         "--virtual-time-budget=1000", "--dump-dom", page.url],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    ) as running:  # fmt: skip
        eventually(lambda: len(page._history.memory) > 3, "it follows the events", 60)
        page.close()  # the browser prints the page once no more data arrives
        shown, complaints = running.communicate(timeout=60)
    assert "Refused to" not in complaints  # by the page's own Content-Security-Policy
    assert "Uncaught" not in complaints
    assert "has ended" in shown
    points = re.search(r'class="memory".*?points="([^"]*)"', shown)[1]
    assert len(points.split()) > 2  # the initial page has one


def test_server_pauses_without_descriptors_and_then_continues(shared, monkeypatch):
    page, failures = shared.dashboard(), []
    accept = socketserver.TCPServer.get_request

    def full(server):
        if len(failures) < 4:
            failures.append(time.monotonic())
            raise OSError(errno.EMFILE, "Too many open files")
        return accept(server)

    monkeypatch.setattr(socketserver.TCPServer, "get_request", full)
    assert ask(page)[0] == 200
    assert failures[3] - failures[0] > 0.2  # otherwise it would occupy a whole CPU


def test_unauthorized_connections_are_limited_and_time_out(shared, monkeypatch):
    monkeypatch.setattr("dsm_native._cluster.dashboard.server.REQUEST_TIMEOUT_S", 0.5)
    page, served, counts = shared.dashboard(), set(), []
    finish_request = page._server.finish_request

    def count_connections(connection, address):  # not threads, which outlive their connections
        served.add(connection)
        counts.append(len(served))
        try:
            finish_request(connection, address)
        finally:
            served.remove(connection)

    monkeypatch.setattr(page._server, "finish_request", count_connections)

    def is_disconnected(client):
        try:
            client.send(b"G")  # a byte now and then
            return client.recv(1, socket.MSG_DONTWAIT) == b""
        except BlockingIOError:
            return False
        except OSError:
            return True

    with contextlib.ExitStack() as strangers:
        clients = [
            strangers.enter_context(socket.create_connection(("127.0.0.1", page.port)))
            for _ in range(CONNECTIONS_MAX + 20)
        ]
        eventually(lambda: {*map(is_disconnected, clients)} == {True}, "all have to go")
    assert max(counts) <= CONNECTIONS_MAX
    monkeypatch.undo()
    assert ask(page)[0] == 200


def test_a_notebook_shows_the_link(shared):
    shown = shared._repr_html_()
    assert urlsplit(shared.dashboard().url).query in shown
    assert "3 of 3 nodes alive" in shown


def test_tasks_have_the_name_of_the_user_s_function_whatever_wraps_it(cluster):
    with cluster.executor() as pool:
        list(pool.map(time.sleep, [0.01] * 2, chunksize=2))
        pool.submit(partial(time.sleep, 0.01)).result()

    def names():
        return [task[0] for at in range(3) for task in Mailbox(cluster._handle, at).traced(0)[1]]

    eventually(lambda: names() == ["sleep"] * 3, "both items and the call are traced")


def test_progress_advances_while_the_first_item_is_slow(cluster):
    def work(number):
        def shows_progress():
            return [*progress(cluster._handle).values()] == [(1, 2)]

        if number == 0:
            eventually(shows_progress, "the second is told as done")

    cluster.map(work, range(2))


def test_the_token_may_be_given_so_that_prometheus_keeps_it(shared, monkeypatch):
    monkeypatch.setenv("DSM_DASHBOARD_TOKEN", "short")
    with pytest.raises(dsm.UsageError, match="16 or more"):
        Dashboard(shared)
    monkeypatch.setenv("DSM_DASHBOARD_TOKEN", "the-same-at-each-start")
    with contextlib.closing(Dashboard(shared)) as page:
        assert page.url.endswith("?token=the-same-at-each-start")
