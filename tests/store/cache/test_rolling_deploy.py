"""A rolling deploy of a Django site under load loses no request and no session."""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from processes import environment, eventually

import dsm_native as dsm
from dsm_native._tools.cli import service

SITE = """
import json, logging, os
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

logging.basicConfig()
settings.configure(
    SECRET_KEY="test", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    SESSION_ENGINE="django.contrib.sessions.backends.cache", SESSION_CACHE_ALIAS="sessions",
    CACHES=json.loads(os.environ["CACHES"]),
)

def visit(request):
    from django.core.cache import cache
    request.session["visits"] = visits = request.session.get("visits", 0) + 1
    cache.get_or_set(f"page:{visits}", lambda: bytes(20_000))
    return JsonResponse({"visits": visits, "release": os.environ["RELEASE"]})

urlpatterns = [path("", visit)]
application = get_wsgi_application()
"""
RELEASES = {
    "1": ({"MAX_ENTRIES": 1000}, {"max_bytes": "1M"}, 300),
    "2": ({"max_bytes": "8M", "linger": 90}, {"max_bytes": "200K", "linger": 90}, 60),
    "3": ({"max_bytes": "4M"}, {"MAX_ENTRIES": 5}, 30),
}
USERS = 3


@contextlib.contextmanager
def deployed(name, release, listener, folder):
    sessions, pages, timeout = RELEASES[release]
    base = {"BACKEND": "dsm_native.django.Cache", "LOCATION": name, "TIMEOUT": timeout}
    caches = {
        "default": base | {"OPTIONS": pages},
        "sessions": base | {"KEY_PREFIX": "sessions", "OPTIONS": sessions},
    }
    words = [sys.executable, "-m", "gunicorn", "--workers=2", "--preload", "shop:application"]
    booted = folder / f"booted {release}"
    booted.mkdir()
    (folder / f"settings{release}.py").write_text(
        f"def post_worker_init(worker): open(f'{booted}/{{worker.pid}}', 'w').close()"
    )
    words.append(f"--config=settings{release}.py")
    with (
        open(folder / "log", "a") as log,
        subprocess.Popen(
            [*words, f"--bind=fd://{listener.fileno()}"],
            env=environment(CACHES=json.dumps(caches), RELEASE=release, HOME=str(folder)),
            cwd=folder, stderr=log, pass_fds=[listener.fileno()],
        ) as server,
    ):  # fmt: skip
        try:
            yield
            # A worker that has only just been forked would miss gunicorn's SIGTERM.
            eventually(lambda: len([*booted.iterdir()]) >= 2, "both workers have booted")
        finally:
            server.terminate()


def test_no_request_fails_and_no_session_is_lost(name, tmp_path):
    pytest.importorskip("django")
    pytest.importorskip("gunicorn")
    (tmp_path / "shop.py").write_text(SITE)
    served, over = [[] for _ in range(USERS)], threading.Event()

    def browse(releases):
        cookie = ""
        while not over.wait(0.005):
            connection = http.client.HTTPConnection(*listener.getsockname(), timeout=60)
            with contextlib.closing(connection):
                connection.request("GET", "/", headers={"Cookie": cookie})
                response = connection.getresponse()
                assert response.status == 200
                cookie = response.headers["Set-Cookie"].partition(";")[0]
                page = json.load(response)
            releases.append(page["release"])
            assert page["visits"] == len(releases)

    def await_requests(release):
        def all_served():
            for user in users:
                assert not user.done(), user.exception()
            return all(releases.count(release) >= 15 for releases in served)

        eventually(all_served, f"release {release} serves every user", 60)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(USERS) as pool:
        users = [pool.submit(browse, releases) for releases in served]
        try:
            with contextlib.ExitStack() as first:
                first.enter_context(deployed(name, "1", listener, tmp_path))
                await_requests("1")
                with deployed(name, "2", listener, tmp_path):
                    await_requests("2")  # side by side
                    first.close()
            with deployed(name, "3", listener, tmp_path):  # after a gap without any worker
                await_requests("3")
                over.set()
                for user in users:
                    user.result()
            with dsm.open(name) as cluster:
                assert cluster.stats()["linger_s"] == 90
                assert cluster.cache("django:sessions").cache_info().maxsize == 4 << 20
        finally:
            over.set()
            service.stop(name)
    log = (tmp_path / "log").read_text()
    assert "linger changed from 60.0 to 90.0" in log
    assert "Traceback" not in log
