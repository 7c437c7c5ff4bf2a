"""A sweep over a global must not silently get a node's cached results for an earlier value."""

from __future__ import annotations

import logging
import sys
from textwrap import dedent

import pytest
from dask_hosts import shared_host

from dsm_native._base import log
from dsm_native.scale import HostsPool

HEAD = """
import functools, os
import numpy as np

NAME, STEP, model, loaded, MEMO, READY = "a", 0, None, None, {}, False
CONFIG, rng = {"path": "weights"}, np.random.default_rng(0)

class Net:
    def forward(self):
        return NAME

def load():
    return NAME

def logged(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        return function(*arguments)
    return wrapper
"""
CACHED = {
    "direct": """
        @functools.cache
        def call(_):
            return NAME
        """,
    "through helpers": """
        @functools.lru_cache(8)
        def inner():
            return load()
        @logged
        @functools.cache
        def outer():
            return inner()
        def call(_):
            return outer()
        """,
    "alias": """
        @functools.cache
        def get(depth):
            return get(depth - 1) if depth else NAME
        call = functools.partial(lambda table, _: table["get"](2), {"get": get})
        """,
    "registry": """
        @functools.cache
        def get():
            return NAME
        LOADERS = {"get": functools.partial(get)}
        def call(_):
            return LOADERS["get"]()
        """,
    "property": """
        class Model:
            @property
            @functools.cache
            def name(self):
                return NAME
        one = Model()
        def call(_):
            return one.name
        """,
    "method": """
        class Model:
            @staticmethod
            @functools.cache
            def get():
                return NAME
            def __call__(self, _):
                return self.get()
        call = Model()
        """,
}
STALE = {
    "model": "if model is None:\n    model = load()\nreturn model",
    "or": "model = model or NAME\nreturn model",
    "nested": "if not model:\n    model = [NAME for _ in range(2)]\nreturn model[0]",
    "dict": "if x not in MEMO:\n    MEMO[x] = NAME\nreturn MEMO[x]",
    "get": "if (it := MEMO.get(x)) is None:\n    it = MEMO[x] = load()\nreturn it",
    "return": "if x in MEMO:\n    return MEMO[x]\nit = load()\nMEMO[x] = it\nreturn it",
    "except": "try:\n    return MEMO[x]\nexcept KeyError:\n    MEMO[x] = NAME\nreturn MEMO[x]",
}
CORRECT = {
    "used later": "if model is None:\n    model = os.urandom(8)\nreturn NAME",
    "used earlier": "it = NAME\nif model is None:\n    model = os.urandom(8)\nreturn it",
    "compared": "if model is None or loaded != NAME:\n    model = loaded = load()\nreturn model",
    "key": "if NAME not in MEMO:\n    MEMO[NAME] = load()\nreturn MEMO[NAME]",
    "local key": "key = NAME, x\nif key not in MEMO:\n    MEMO[key] = load()\nreturn MEMO[key]",
    "field": "if model is None:\n    model = CONFIG['path']\nreturn CONFIG['name']",
    "class": "if model is None:\n    model = Net()\nreturn model.forward()",
    "row": "row = {}\nif not READY:\n    row['name'] = NAME\nreturn row['name']",
    "once": "if not READY:\n    str(NAME)\n    READY = True\nreturn NAME",
    "early return": "if x in MEMO:\n    return NAME\nMEMO[x] = 1\nreturn NAME",
    "option": "row = {}\nif model is None:\n    row[x] = max(NAME, key=model)\nreturn row[x]",
    "cleared": "MEMO.clear()\nif x not in MEMO:\n    MEMO[x] = NAME\nreturn MEMO[x]",
    "reset": "model = None\nif model is None:\n    model = NAME\nreturn model",
    "scratch": "model = load()\nreturn model",
    "log": "if x not in MEMO:\n    MEMO[x] = []\nMEMO[x].append(NAME)\nreturn MEMO[x][-1]",
}


@pytest.fixture(scope="module")
def hosts():
    with shared_host() as started:
        yield started


@pytest.fixture
def pool(hosts):
    with HostsPool(hosts.client, cluster=hosts.names[0], nodes=1, linger=0) as opened:
        yield opened


@pytest.fixture
def warnings(caplog, monkeypatch):
    monkeypatch.setattr(log, "_reported", {})
    return lambda: [
        text for name, level, text in caplog.record_tuples
        if name == "dsm_native" and level >= logging.WARNING
    ]  # fmt: skip


def run_script(source):
    module = type(sys)("__main__")
    exec(HEAD + dedent(source), vars(module))
    return module


def define_call(body):
    lines = ["global model, loaded, READY", *body.split("\n")]
    return run_script("def call(x):\n    " + "\n    ".join(lines))


def sweep(pool, script, names="abca"):
    results = ""
    for name in names:
        script.NAME = script.CONFIG["name"] = name
        results += pool.map(script.call, range(3))[-1]
    return results


@pytest.mark.parametrize("source", CACHED.values(), ids=CACHED)
def test_cached_function_follows_the_globals_that_it_uses(pool, warnings, source):
    script = run_script(source)
    assert sweep(pool, script) == "abca"
    queued = [pool.apply_async(script.call, [0]) for script.NAME in "bcca"]
    assert "".join(result.get() for result in queued) == "bcca"
    assert not warnings()


def test_cache_is_cleared_after_another_function_has_brought_the_change(pool):
    script = run_script(CACHED["direct"])
    assert pool.apply(script.call, [0]) == "a"
    script.NAME = "b"
    assert pool.apply(script.load) == pool.apply(script.call, [0]) == "b"


def test_change_spares_generators_and_the_caches_that_do_not_use_it(pool):
    script = run_script("""
        @functools.cache
        def get_model():
            return NAME, os.urandom(8)
        @functools.cache
        def get_step():
            return STEP
        def call():
            return get_model(), get_step(), rng.random()
        """)
    models, steps, draws = zip(*[pool.apply(script.call) for script.STEP in range(4)], strict=True)
    assert (len(set(models)), steps, len(set(draws))) == (1, (0, 1, 2, 3), 4)


@pytest.mark.parametrize("initializer", ["get_model", "load"])
def test_global_that_the_initializer_uses_clears_no_cache(hosts, initializer):
    script = run_script("""
        @functools.cache
        def get_model():
            return NAME, os.urandom(8)
        """)
    options = {"cluster": hosts.names[0], "nodes": 1, "linger": 0}
    with HostsPool(hosts.client, vars(script)[initializer], **options) as pool:
        assert len({pool.apply(script.get_model) for script.NAME in "abc"}) == 1


@pytest.mark.parametrize("body", STALE.values(), ids=STALE)
def test_global_that_calls_have_filled_from_a_changed_one_warns_once(pool, warnings, body):
    script = define_call(body)
    for script.STEP in range(2):
        assert sweep(pool, script, "a") == "a"
    assert not warnings()
    assert sweep(pool, script) == "aaaa"
    (text,) = warnings()
    assert text.startswith("'NAME' has changed")
    assert "call()" in text


@pytest.mark.parametrize("body", CORRECT.values(), ids=CORRECT)
def test_correct_sweep_gets_no_warning(pool, warnings, body):
    assert sweep(pool, define_call(body)) == "abca"
    assert not warnings()


def test_sweep_that_binds_a_new_cache_gets_no_warning(pool, warnings):
    script = define_call(STALE["dict"])
    for script.NAME in "abc":
        script.MEMO = {}
        assert pool.apply(script.call, [0]) == script.NAME
    assert not warnings()
