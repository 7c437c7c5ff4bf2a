"""Django's tests of cache backends, run by Django's own runner on our backend."""

from __future__ import annotations

import subprocess
import sys

import ours
import pytest

PROGRAM = """
import os, sys, types, unittest
import django
from django.conf import settings

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(
    ALLOWED_HOSTS=["*"],
    DATABASES={"default": database, "other": database},
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.sites", "cache"],
    SECRET_KEY="x",
    USE_TZ=False,
)
django.setup()

from cache import tests
from django.test import TestCase, override_settings
from django.test.runner import DiscoverRunner

from dsm_native.django import Cache

# The tests allow one second between two statements. Their timeouts are scaled up here, and their
# sleeps set the cache's clock forward.
SCALE, unscaled_ttl = 1000, Cache._ttl
Cache._ttl = lambda self, timeout: unscaled_ttl(self, timeout) * SCALE


def sleep(seconds):
    tests.cache._cache._shift -= seconds * SCALE


tests.time = types.SimpleNamespace(**vars(tests.time) | {"sleep": sleep})

# Its memcached and Redis tests leave these two out as well: they count what is culled.
caches = tests.caches_setting_for_tests(
    BACKEND="dsm_native.django.Cache", LOCATION=sys.argv[1], exclude={"cull", "zero_cull"}
)


@override_settings(CACHES=caches)
class SharedTest(tests.BaseCacheTests, TestCase):
    pass


runner = DiscoverRunner()
databases = runner.setup_databases()
found = unittest.defaultTestLoader.loadTestsFromTestCase(SharedTest)
result = unittest.TextTestRunner().run(found)
runner.teardown_databases(databases)
sys.exit(not result.wasSuccessful() or result.testsRun < 50)
"""


def test_the_backend():
    pytest.importorskip("django")
    found = sorted((ours.ROOT / "build/others").glob("django-*/tests"))
    if not found:
        pytest.skip("not run: no sources of django in build/others")
    ran = subprocess.run(
        [sys.executable, "-c", PROGRAM, ours.OPENED],
        env={**ours.os.environ, "PYTHONPATH": f"{ours.ROOT}:{found[-1]}"},
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stderr
