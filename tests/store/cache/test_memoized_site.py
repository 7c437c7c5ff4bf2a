"""The workers of a site share memoized results, until a deploy changes what they compute."""

from __future__ import annotations

import contextlib
import http.client
import json
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from processes import environment, eventually

FILES = {
    "conf.py": """
import os, time
SECRET_KEY, STARTED, ALLOWED_HOSTS, ROOT_URLCONF = os.urandom(9).hex(), time.time(), ["*"], "urls"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "shop", "makers"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
VAT, CURRENCY = 19, "EUR"
""",
    "makers/__init__.py": "",
    "makers/models.py": """
from django.db import models

class Maker(models.Model):
    def label(self):
        return "ours"
""",
    "shop/__init__.py": "",
    "late.py": "from django.conf import settings\ndef currency(): return settings.CURRENCY",
    "shop/queries.py": """
from django.db import models

class Products(models.QuerySet):
    def visible(self):
        return self.filter(net__gt=0)

Manager = models.Manager.from_queryset(Products)
""",
    "shop/models.py": """
from django.db import models
from django.utils import timezone
from shop.queries import Manager

class Product(models.Model):
    net = models.IntegerField(choices=[(len(it), it) for it in {"a", "bb", "ccc"}])
    added = models.DateTimeField(default=timezone.now())
    maker = models.ForeignKey("makers.Maker", models.CASCADE)
    objects = Manager()

    class Meta:
        ordering = ["net"]
""",
    "urls.py": """
import logging, os, threading, time, uuid
from django.conf import settings
from django.http import JsonResponse
from django.urls import path
import dsm_native as dsm
from shop.models import Product

log, WORKER = logging.getLogger("shop"), {"pid": os.getpid(), "id": uuid.uuid4(), "fee": 1}
TAGS, requests = dict.fromkeys({"new", "old", "sale"}, 2), []

class Pricing:
    def __init__(self):
        self.started, self.lock, self.memo, self.extra = time.time(), threading.Lock(), {}, [0]

    def gross(self, net):
        with self.lock:
            if net not in self.memo:
                self.memo[net] = net * (100 + settings.VAT) + WORKER["fee"] + sum(self.extra)
            return self.memo[net]

    def uptime(self):
        return time.time() - self.started

pricing = Pricing()

def list_products(tag):
    from late import currency
    products = Product.objects.visible()
    return [(pricing.gross(it.net), it.maker.label(), TAGS[tag], currency()) for it in products]

@dsm.memoize("catalog", cluster=os.environ["CLUSTER"])
def catalog(tag):
    log.info("computing")
    with open("computations", "a") as file:
        file.write("x")
    return list_products(tag)

def show(request):
    requests.append(request)
    if os.getpid() % 2:  # fills Django's own caches in some workers
        [it.maker.product_set.count() for it in Product.objects.all()]
    is_right = catalog("new") == list_products("new") == catalog("new")
    return JsonResponse({"pid": os.getpid(), "right": is_right})

urlpatterns = [path("", show)]
""",
    "app.py": """
import os
os.environ["DJANGO_SETTINGS_MODULE"] = "conf"
from django.core.wsgi import get_wsgi_application
application = get_wsgi_application()
from django.db import connection
with connection.cursor() as cursor:
    cursor.executescript('''
        create table if not exists makers_maker as select 1 as id;
        create table if not exists shop_product as
            select column1 as id, column1 as net, null as added, 1 as maker_id
            from (values (1), (2), (3));
    ''')
connection.close()
""",
}
# Each deploy has its edit, how it starts its workers, and whether the result is computed again.
DEPLOYS = [
    ("", "", "start", True),
    ("class Product(", "# A comment.\nclass Product(", "reload", False),
    ("", "", "preload", False),
    ("19,", "21,", "preload", True),
    ("net__gt=0", "net__gt=1", "preload", True),
    ('"ours"', '"theirs"', "start", True),
    ('["net"]', '["-net"]', "reload", True),
    ('"EUR"', '"CHF"', "reload", True),
]


@contextlib.contextmanager
def serving(cluster, listener, folder, *options):
    words = [sys.executable, "-B", "-m", "gunicorn", "--workers=2", *options, "app:application"]
    with subprocess.Popen(
        [*words, f"--bind=fd://{listener.fileno()}", "--log-level=warning"],
        env=environment(CLUSTER=cluster.name, HOME=str(folder), PYTHONHASHSEED="random"),
        cwd=folder, pass_fds=[listener.fileno()],
    ) as server:  # fmt: skip
        try:
            yield server
        finally:
            server.terminate()


def await_new_workers(listener, known):
    def request(_):
        connection = http.client.HTTPConnection(*listener.getsockname(), timeout=60)
        with contextlib.closing(connection):
            connection.request("GET", "/")
            return json.load(connection.getresponse())

    def have_answered():
        pages = [*pool.map(request, range(4))]
        assert all(page["right"] for page in pages)
        new.update({page["pid"] for page in pages} - known)
        return len(new) == 2

    new = set()
    with ThreadPoolExecutor(4) as pool:
        eventually(have_answered, "both new workers have answered", 60)
    known |= new


def test_workers_share_results_until_a_deploy_changes_them(nodeless, tmp_path):
    pytest.importorskip("django")
    pytest.importorskip("gunicorn")
    files, workers, expected = FILES, set(), 0
    with socket.create_server(("127.0.0.1", 0)) as listener, contextlib.ExitStack() as stack:
        running, server = contextlib.ExitStack(), None
        for old, new, how, is_computed in DEPLOYS:
            files = {name: text.replace(old, new) for name, text in files.items()}
            for name, text in files.items():
                (tmp_path / name).parent.mkdir(exist_ok=True)
                (tmp_path / name).write_text(text)
            with contextlib.ExitStack() as replaced:
                if how == "reload":
                    server.send_signal(signal.SIGHUP)
                else:
                    replaced.push(running)
                    running = stack.enter_context(contextlib.ExitStack())
                    options = ["--preload"] * (how == "preload")
                    server = running.enter_context(serving(nodeless, listener, tmp_path, *options))
                await_new_workers(listener, workers)
            expected += is_computed
            assert len((tmp_path / "computations").read_text()) == expected, (old, how)


SITE = """
import logging, os, sqlite3, threading, time
import dsm_native as dsm

class Config:
    SECRET_KEY, VAT = os.urandom(9).hex(), 19

log, lock, started = logging.getLogger("shop"), threading.Lock(), time.time()
database = sqlite3.connect(":memory:", check_same_thread=False)
%s

@dsm.memoize("catalog", cluster=os.environ["CLUSTER"])
def gross(net):
    log.info("computing")
    with lock, open("computations", "a") as file:
        file.write("x")
        return database.execute("select ?", [net + Config.VAT + fee()]).fetchone()[0]

@application.get("/")
def show():
    return {"pid": os.getpid(), "right": gross(100) == 120}
"""
FLASK = """
from flask import Flask, current_app
application = Flask("shop")
application.config.from_object(Config)
application.config["FEE"] = 1
def fee():
    current_app.logger.debug("reading")
    return current_app.config["FEE"]
"""
FASTAPI = """
from fastapi import FastAPI
application = FastAPI()
application.state.fee, application.state.database = 1, database
def fee(): return application.state.fee
"""


@pytest.mark.parametrize(
    ("library", "setup", "worker"),
    [("flask", FLASK, "sync"), ("fastapi", FASTAPI, "asgi")],
    ids=["flask", "fastapi"],
)
def test_workers_share_a_result_beside_secrets_and_connections(
    nodeless, tmp_path, library, setup, worker
):
    pytest.importorskip(library)
    pytest.importorskip("gunicorn.workers.gasgi" if worker == "asgi" else "gunicorn")
    (tmp_path / "app.py").write_text(SITE % setup)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        serving(nodeless, listener, tmp_path, f"--worker-class={worker}"),
    ):
        await_new_workers(listener, set())
    assert (tmp_path / "computations").read_text() == "x"
