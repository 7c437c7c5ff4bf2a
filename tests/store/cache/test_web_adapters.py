"""The adapters behave like the backends that they replace, and survive deploys."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import pytest
from children import Child
from processes import await_removal, eventually, run

import dsm_native as dsm
from dsm_native._base.lifetime import stale_segments
from dsm_native._cluster.adapters import LINGER_S, cache_name, cluster_name
from dsm_native._native.lifetime.header import DETACHED
from dsm_native._store import attached
from dsm_native._store.cache import batches
from dsm_native._store.cache.waiting import run_locked
from dsm_native._tools.cli import service

django = pytest.importorskip("django.core.cache")


@pytest.fixture
def site(name):
    """The name of a cluster that adapters keep open."""
    yield name
    while opened := attached.find(name):
        opened.close()
    with contextlib.suppress(dsm.ClusterNotFoundError):
        service.stop(name)


@pytest.fixture
def configure(site):
    """Return a function that takes the aliases of CACHES and returns their backends."""
    from django.conf import settings
    from django.test import override_settings

    if not settings.configured:
        settings.configure()
    with contextlib.ExitStack() as stack:

        def backends(**aliases):
            base = {"BACKEND": "dsm_native.django.Cache", "LOCATION": site}
            caches = {alias: base | params for alias, params in aliases.items()}
            stack.enter_context(override_settings(CACHES=caches))
            return [django.caches[alias] for alias in aliases]

        yield backends


@pytest.fixture
def busy_threads():
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    with ThreadPoolExecutor(4) as pool:
        yield pool
    sys.setswitchinterval(interval)


def succeed(source):
    result = run(source)
    assert result.returncode == 0, result.stderr


def seconds_left(backend, key, version=None):
    return backend._cache._entry(backend.make_key(key, version)).expires - backend._cache._now()


# ---- Django -------------------------------------------------------------------------------------


def test_a_counter_that_expires_under_incr_stays_gone(configure):
    (cache,) = configure(default={})
    for key in map(str, range(100)):
        cache.add(key, 0, timeout=0.001)
        end = time.monotonic() + 20
        with contextlib.suppress(ValueError):
            while time.monotonic() < end:
                cache.incr(key)
        assert not cache.has_key(key)


def test_async_methods_are_atomic_and_keep_the_timeout(configure):
    (cache,) = configure(default={"TIMEOUT": None})

    async def count():
        await cache.aset_many({"calls": 0, "other": 1}, timeout=100)
        await asyncio.gather(*(cache.aincr("calls", 2) for _ in range(50)), cache.adecr("calls"))
        assert await cache.aincr_version("calls") == 2
        assert await cache.aget_many(["calls", "other"], version=2) == {"calls": 99}
        assert await cache.aget_or_set("other", lambda: 5) == 1
        assert not await cache.ahas_key("calls")

    asyncio.run(count())
    assert 0 < seconds_left(cache, "calls", 2) <= 100


def test_get_many_never_sees_half_of_a_set_many(configure, busy_threads):
    (cache,) = configure(default={})
    keys = list("abcdef")

    def write():
        for number in range(500):
            cache.set_many(dict.fromkeys(keys, number))
            if number % 5 == 0:
                cache.delete_many(keys)

    writers = [busy_threads.submit(write) for _ in range(2)]
    while not all(writer.done() for writer in writers):
        found = cache.get_many(keys)
        assert not found or (len(found), len(set(found.values()))) == (len(keys), 1)
    assert [writer.result() for writer in writers] == [None, None]
    with pytest.raises(TypeError):
        cache.set_many({"first": 1, "second": threading.Lock()})
    assert not cache.has_key("first")


def fail_in_batch(cache, action):
    """Make this process call action() after it has written the first key of a batch."""
    shared, put = cache._cache, cache._cache.put
    shared.put = lambda *arguments, **options: (put(*arguments, **options), action())[0]


@pytest.mark.parametrize(
    ("look", "expected"),
    [
        (lambda cache: cache.get_many("abc"), {"a": 10, "b": 20, "c": 30}),
        (lambda cache: [cache.get(key) for key in "cba"], [30, 20, 10]),
        (lambda cache: cache.has_key("c"), True),
        (lambda cache: cache.add("c", 0), False),
        (lambda cache: (cache.incr("b"), cache.get_many("bc")), (21, {"b": 21, "c": 30})),
        (lambda cache: (cache.set("b", 0), cache.get_many("bc")), (None, {"b": 0, "c": 30})),
        (lambda cache: (cache.clear(), cache.get_many("abc")), (True, {})),
    ],
)
def test_the_batch_of_a_killed_writer_is_completed(configure, look, expected):
    (cache,) = configure(default={})
    cache.set_many({"a": 1, "b": 2})

    def write(_say):
        fail_in_batch(cache, lambda: os.kill(os.getpid(), 9))
        cache.set_many({"a": 10, "b": 20, "c": 30}, timeout=100)

    with Child(write) as child:
        assert child.wait() == 9
    assert look(cache) == expected
    assert seconds_left(cache, "c") <= 100


def test_an_interrupted_batch_that_is_too_large_to_record_is_deleted(configure, monkeypatch):
    (cache,) = configure(default={})
    cache.set_many({"a": 1, "b": 2, "other": 3})
    monkeypatch.setattr(batches, "RECORD_BYTES_MAX", 0)
    fail_in_batch(cache, sys.exit)
    with pytest.raises(SystemExit):
        cache.set_many({"a": 10, "b": 20})
    assert cache.get_many(["a", "b", "other"]) == {"other": 3}


def test_a_running_batch_delays_only_its_own_keys(configure, monkeypatch):
    (cache,) = configure(default={})
    cache.set_many({"a": 1, "b": 2, "other": 3})

    def write(send):
        fail_in_batch(cache, lambda: (send("paused"), time.sleep(600)))
        cache.set_many({"a": 10, "b": 20})

    with Child(write) as child:
        assert child.receive() == "paused"
        monkeypatch.setattr(batches, "run_locked", lambda lock, _, work: run_locked(lock, 0, work))
        assert (cache.get("other"), cache.incr("other")) == (3, 4)
        with pytest.raises(dsm.LockTimeoutError, match="several keys"):
            cache.get("a")


@pytest.mark.parametrize("key", [object(), "k" * 70_000], ids=["type", "length"])
def test_a_batch_with_an_invalid_key_changes_nothing(site, key):
    from dsm_native.cachelib import Cache

    cache = Cache(site)
    cache.set("a", 1)
    with pytest.raises((dsm.KeyTypeError, dsm.KeyTooLongError)):
        cache.set_many({"a": 2, key: 2})
    assert cache.get_many("a", "b") == [1, None]


def test_values_above_the_bound_are_reported(site, configure):
    from dsm_native.cachelib import Cache

    (cache,) = configure(default={"OPTIONS": {"max_bytes": "64K"}})
    other, large = Cache(site, max_bytes="64K"), bytes(1 << 17)
    assert cache.add("large", large) is other.add("large", large) is False
    cache.set("large", "old")
    assert cache.set_many({"small": 1, "large": large}) == ["large"]
    assert other.set_many({"small": 1, "large": large}) == ["small"]
    assert cache.get_many(["small", "large"]) == {"small": 1}


def test_add_reports_a_value_that_exceeds_the_store(configure):
    (cache,) = configure(default={"OPTIONS": {"segment_bytes": "8M", "stripes": 16}})
    with pytest.warns(RuntimeWarning, match="did not store"):
        assert cache.add("huge", bytes(9 << 20)) is False
    assert cache.add("huge", 1, timeout="60")


def test_incr_takes_any_number_and_keeps_the_timeout(site, configure, busy_threads):
    from dsm_native.cachelib import Cache

    (cache,) = configure(default={"TIMEOUT": None})
    cache.set_many({"float": 0, "decimal": Decimal("1.10"), "text": "a", "int": 1}, timeout=100)
    list(busy_threads.map(cache.incr, ["float"] * 200, [0.5] * 200))
    assert (cache.get("float"), cache.decr("decimal")) == (100.0, Decimal("0.10"))
    assert cache.incr("int", "5") == 6
    assert 0 < seconds_left(cache, "float") <= 100
    with pytest.raises(TypeError, match="must be numbers"):
        cache.incr("text", "b")
    with pytest.raises(ValueError, match="not found"):
        cache.incr("missing", 0.5)
    assert Cache(site).inc("missing", 0.5) == 0.5


def test_connection_options_of_other_backends_are_ignored(configure):
    options = {"ssl_cert_reqs": None, "PICKLE_VERSION": -1, "allow_unicode_keys": True}
    (cache,) = configure(default={"OPTIONS": options})
    assert cache.add("a", 1)


def test_a_set_during_get_or_set_wins(configure):
    (cache,) = configure(default={})
    assert cache.get_or_set("key", lambda: cache.set("key", "newer")) == "newer"


@pytest.mark.parametrize("prefix", ["", "pages", "ü" * 100])
def test_aliases_with_other_prefixes_or_bounds_are_separate(configure, prefix):
    bound = {"MAX_ENTRIES": 10, "CULL_FREQUENCY": 3}
    sessions, twin, pages = configure(
        default={}, twin={"TIMEOUT": 5}, pages={"KEY_PREFIX": prefix, "OPTIONS": bound}
    )
    sessions.set("ada", 1)
    assert (twin.get("ada"), pages.get("ada")) == (1, None)
    for key in map(str, range(100)):
        pages.set(key, key)
    assert 0 < len(pages.get_many(map(str, range(100)))) <= 10
    pages.clear()
    assert sessions.get("ada") == 1


def test_any_location_names_a_cluster():
    locations = ["redis://:secret@127.0.0.1:6379/1", "redis://127.0.0.1:6379/2", "/var/a", "ü" * 99]
    names = {cluster_name(location) for location in locations}
    assert len(names) == len(locations)
    assert all(stale_segments.NAME.fullmatch(name) and "secret" not in name for name in names)
    assert cluster_name("unique-snowflake") == "unique-snowflake"


def test_entries_from_before_prefixes_had_caches_are_copied_once(site, configure):
    from dsm_native.cachelib import Cache

    with dsm.open(site) as cluster:
        cluster.cache("django").put("sessions:1:ada", [1], ttl=100)
        cluster.cache("django")["pages:1:home"] = 2
        cluster.cache("cachelib")["view//"] = 3
        (sessions,) = configure(default={"KEY_PREFIX": "sessions"})
        assert sessions.get("ada") == [1]
        assert 0 < seconds_left(sessions, "ada") <= 100
        assert list(cluster.cache(cache_name("django", "sessions"))) == ["sessions:1:ada"]
        sessions.delete("ada")
        (sessions,) = configure(default={"KEY_PREFIX": "sessions", "OPTIONS": {"MAX_ENTRIES": 9}})
        assert sessions.get("ada") is None
        assert Cache(site).get("view//") == Cache(site, key_prefix="staff").get("view//") == 3


# ---- Flask and dogpile --------------------------------------------------------------------------


def test_flask_applications_with_other_prefixes_have_their_own_pages(site):
    caching, flask = pytest.importorskip("flask_caching"), pytest.importorskip("flask")
    from dsm_native.cachelib import Cache

    def application(prefix, text):
        app = flask.Flask(__name__)
        config = {"CACHE_TYPE": "dsm_native.flask.Cache", "CACHE_OPTIONS": {"cluster": site}}
        cache = caching.Cache(app, config=config | {"CACHE_KEY_PREFIX": prefix})
        app.get("/")(cache.cached(60)(lambda: text))
        return app.test_client().get("/").text

    assert application("", "none") == "none"
    assert [application("staff", "a"), application("public", "b")] == ["a", "b"]
    Cache(site, key_prefix="public").clear()
    assert [application("staff", "c"), application("public", "d")] == ["a", "d"]


def test_a_key_prefix_function_separates_tenants(site):
    from dsm_native.cachelib import Cache

    tenant = "a"
    cache, other_worker = (Cache(site, key_prefix=lambda: tenant) for _ in range(2))
    assert cache.set_many({"page": "of a", "hits": 5}) == ["page", "hits"]
    tenant = "b"
    assert (cache.get("page"), cache.has("page"), cache.delete("page")) == (None, False, False)
    assert (cache.add("page", "of b"), cache.inc("hits"), cache.set("x", 1)) == (True, 1, True)
    cache.delete_many("hits")
    assert other_worker.get_many("page", "hits", "x") == ["of b", None, 1]
    cache.clear()
    assert cache.get("page") is None
    tenant = "a"
    assert other_worker.get_many("page", "hits", "x") == ["of a", 5, None]


@pytest.mark.parametrize("patch", ["", "thread=False"])
def test_greenlets_that_miss_one_key_compute_it_once(site, patch):
    pytest.importorskip("gevent")
    pytest.importorskip("dogpile.cache")
    succeed(f"""
from gevent import monkey; monkey.patch_all({patch})
import gevent
from dogpile.cache import make_region, register_backend
from dsm_native.django import Cache
register_backend("shared", "dsm_native.dogpile", "Backend")
region = make_region().configure("shared", arguments={{"cluster": {site!r}}})
for get in (region.get_or_create, Cache({site!r}, {{}}).get_or_set):
    calls = []
    def query():
        calls.append(gevent.sleep(0.05))
        return 7
    requests = [gevent.spawn(get, "price", query) for _ in range(4)]
    assert [request.get() for request in requests] == [7] * 4 and len(calls) == 1, calls
""")


def test_another_thread_may_release_a_dogpile_mutex(site):
    pytest.importorskip("dogpile.cache")
    from dsm_native.dogpile import Backend

    backend = Backend({"cluster": site})
    mutex, other = backend.get_mutex("key"), backend.get_mutex("key")
    assert mutex.acquire()
    assert not other.acquire(False)
    with ThreadPoolExecutor(1) as pool:
        released = pool.submit(mutex.release)
        assert other.acquire()
        released.result()
    other.release()
    assert not mutex.locked()


# ---- limits -------------------------------------------------------------------------------------

STRATEGIES = ["fixed-window", "moving-window", "sliding-window-counter"]


@pytest.fixture
def limits():
    limits = pytest.importorskip("limits")
    import dsm_native.limits  # noqa: F401

    return limits


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_processes_together_get_exactly_the_limit(site, limits, strategy):
    storage = limits.storage.storage_from_string(f"dsm://{site}?max_bytes=1M&linger=5")
    limiter, rate = limits.strategies.STRATEGIES[strategy](storage), limits.parse("300/20 years")
    assert storage.check()
    children = [
        Child(lambda send: send(sum(limiter.hit(rate, "ada") for _ in range(200))))
        for _ in range(3)
    ]
    assert sum(child.receive() for child in children) == 300
    assert [child.wait() for child in children] == [0] * 3
    reset, remaining = limiter.get_window_stats(rate, "ada")
    assert remaining == 0
    assert time.time() < reset <= time.time() + rate.get_expiry()
    assert not limiter.hit(rate, "bob", cost=301)
    if strategy == "sliding-window-counter" and "clear" not in vars(type(limiter)):
        return  # old versions of limits cannot clear such a window in any storage
    limiter.clear(rate, "ada")
    assert limiter.hit(rate, "ada", cost=300)


def test_windows_reopen_for_async_callers(site, limits):
    storage = limits.storage.storage_from_string(f"async+dsm://{site}")
    rate = limits.parse("2/second")
    limiters = {name: limits.aio.strategies.STRATEGIES[name](storage) for name in STRATEGIES}
    for key, limiter in limiters.items():
        assert asyncio.run(limiter.hit(rate, key, cost=2))
    for key, limiter in limiters.items():
        eventually(lambda: asyncio.run(limiter.test(rate, key)), "it reopens")  # noqa: B023


def test_flask_limiter_refuses_the_third_request(site, limits):
    flask, extension = pytest.importorskip("flask"), pytest.importorskip("flask_limiter")
    app = flask.Flask(__name__)
    limiter = extension.Limiter(lambda: "ada", app=app, storage_uri=f"dsm://{site}")
    app.get("/")(limiter.limit("2/day")(lambda: "ok"))
    assert [app.test_client().get("/").status_code for _ in range(3)] == [200, 200, 429]
    with pytest.raises(limits.errors.ConfigurationError):
        limits.storage.storage_from_string("dsm://localhost:6379")


# ---- names --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("module", "create", "setting"),
    [
        ("django", lambda module: module.Cache("", {}), '"LOCATION": "django"'),
        ("django", lambda module: module.Cache([], {}), '"LOCATION": "django"'),
        ("flask", lambda module: module.Cache.factory(None, {}, [], {}), '{"cluster": "flask"}'),
        ("cachelib", lambda module: module.Cache(), 'cluster="flask"'),
        ("dogpile", lambda module: module.Backend({}), '{"cluster": "dogpile"}'),
        ("channels", lambda module: module.ChannelLayer(), '{"cluster": "channels"}'),
        ("socketio", lambda module: module.Manager(), 'cluster="socketio"'),
        ("socketio", lambda module: module.AsyncManager(), 'cluster="socketio"'),
    ],
)
def test_adapter_without_a_cluster_name_shows_the_setting(module, create, setting):
    adapter = pytest.importorskip(f"dsm_native.{module}")
    with pytest.raises(dsm.UsageError, match="without the name of a cluster") as raised:
        create(adapter)
    assert setting in str(raised.value)


@pytest.mark.parametrize("scheme", ["dsm", "async+dsm"])
def test_rate_limits_without_a_cluster_name_show_the_uri(scheme):
    pytest.importorskip("dsm_native.limits")
    import limits

    with pytest.raises(limits.errors.ConfigurationError) as raised:
        limits.storage.storage_from_string(f"{scheme}://?max_bytes=1M")
    assert f'"{scheme}://limits"' in str(raised.value)


def test_alias_of_another_backend_needs_no_location(configure):
    local = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "LOCATION": ""}
    cache, _local = configure(default={}, local=local)
    assert cache.add("page", 1)


# ---- deploys ------------------------------------------------------------------------------------


def test_entries_survive_the_exit_of_all_workers(site):
    start = f"from dsm_native.cachelib import Cache; cache = Cache({site!r})\n"
    succeed(start + "cache.set('session', 1)")
    succeed(start + "assert cache.get('session') == 1")
    with dsm.open(site) as cluster:
        assert cluster.stats()["linger_s"] == LINGER_S


def test_the_newest_bound_wins_and_old_workers_do_not_undo_it(site, configure, caplog):
    from dsm_native.django import Cache

    old = {"OPTIONS": {"MAX_ENTRIES": 100, "linger": 30}}
    Cache(site, old).set("session", 1)
    with caplog.at_level(logging.WARNING, "dsm_native"):
        assert Cache(site, {"OPTIONS": {"max_bytes": "1M", "linger": 40}}).get("session") == 1
    assert "linger changed from 30.0 to 40.0" in caplog.text
    assert "changed from 100 entries to 1048576 bytes" in caplog.text
    assert Cache(site, old)._cache.cache_info().maxsize == 1 << 20
    with dsm.open(site) as cluster:
        assert cluster.stats()["linger_s"] == 40


def test_a_changed_timeout_is_logged_once_for_each_alias(site, configure, caplog):
    from dsm_native.django import Cache

    for timeout in (10, 10, None):
        for backend in configure(default={"TIMEOUT": timeout}, pages={"TIMEOUT": 99}):
            backend.get("page")
    (old,) = configure(default={"TIMEOUT": 10})
    Cache(site, old._params).get("page")  # a new thread of an old worker
    assert [line.partition(": ")[2] for line in caplog.messages if "TIMEOUT" in line] == [
        "the TIMEOUT for alias 'default' of cache 'django' changed from 10 s to unlimited"
    ]


def test_a_changed_default_timeout_is_logged(site, caplog):
    from dsm_native.cachelib import Cache

    for prefix, timeout in ("a", 10), ("b", 99), ("a", 10), ("a", 20):
        Cache(site, timeout, key_prefix=prefix).get("page")
    assert [line.partition(": ")[2] for line in caplog.messages if "timeout" in line] == [
        "the default timeout of cache 'cachelib:a' changed from 10 s to 20 s"
    ]


def test_the_newest_ttl_and_bound_win(cluster, caplog):
    cluster.region("logins", ttl=1000, max_bytes="1M")["ada"] = 1
    assert cluster.region("logins", ttl=1000, max_bytes="2M")["ada"] == 1
    for ttl in (10, 10, 20, 20):
        assert cluster.cache("pages", ttl=ttl).ttl == ttl
    assert [line.partition(": ")[2] for line in caplog.messages if "ttl" in line] == [
        "the ttl of cache 'pages' changed from 10.0 to 20.0",
    ]
    with dsm.attach(cluster.name) as other:
        assert other.region("logins").ttl == 1000
        assert other.region("logins").cache_info().maxsize == 2 << 20
    with pytest.raises(dsm.UsageError, match="linger"):  # it has an owner
        dsm.open(cluster.name, linger=5)


def test_a_permanent_cluster_stops_after_its_linger_is_made_finite(site):
    dsm.open(site, linger=None).close()
    dsm.open(site, linger=0.2).close()
    await_removal(site)


def test_a_refused_process_does_not_keep_the_cluster_alive(site):
    dsm.open(site, stripes=64, linger=1).close()

    def admitted():
        with contextlib.suppress(dsm.UsageError), dsm.open(site, stripes=128):
            return True
        return False

    eventually(admitted, "the old cluster ends")


def test_a_refused_cache_setting_does_not_restart_the_linger_time(site):
    from dsm_native.cachelib import Cache

    with dsm.open(site, stripes=64, linger=3600) as cluster:
        cluster.cache("cachelib", store={}, write="back")
    control = stale_segments.control_of(site)
    end = stale_segments._read(control, "ends")
    for options in ({}, {"max_bytes": "much"}, {"write": "sideways"}):
        with pytest.raises(dsm.UsageError):
            Cache(site, linger=7200, **options).get("page")
        assert stale_segments._read(control, "ends") == end


def test_client_restarts_the_linger_time_although_a_refusal_ends_it(site):
    def write_and_fail():
        with dsm.open(site, linger=7200) as cluster:
            cluster.region("logins")["ada"] = 1
            cluster.cache("pages")

    with dsm.open(site, stripes=64, linger=3600) as cluster:
        cluster.cache("pages", store={}, write="back")
    control = stale_segments.control_of(site)
    end = stale_segments._read(control, "ends")
    with pytest.raises(dsm.UsageError, match="write='back'"):
        write_and_fail()
    assert stale_segments._read(control, "ends") != end


def test_adapters_refuse_a_cluster_of_another_layout(site):
    from dsm_native.cachelib import Cache

    header = (b"\0DSMCTRL" + bytes([9, 0, 0, 0, 8])).ljust(184, b"\0")
    header += (0x6B38A54D | DETACHED << 32).to_bytes(8, "little")
    control = f"{stale_segments.FOLDER}/{stale_segments.control_of(site)}"
    draft = f"{stale_segments.FOLDER}/draft.{site}"  # another test's sweep removes an empty segment
    with open(draft, "w+b", opener=lambda *how: os.open(*how, 0o600)) as file:
        file.write(header.ljust(1 << 16, b"\0"))
        file.flush()
        os.rename(draft, control)
        with pytest.raises(dsm.LayoutError):
            Cache(site).set("session", 1)
        assert os.pread(file.fileno(), len(header), 0) == header
    os.unlink(control)  # the old workers have exited
    assert Cache(site).set("session", 1)


def test_the_default_linger_of_a_hosts_executor_does_not_replace_a_chosen_one(site):
    from dsm_native.scale._host import open_host_cluster

    with dsm.open(site, linger=None) as cluster:
        open_host_cluster(site, {}).close()
        assert cluster.stats()["linger_s"] is None


@pytest.mark.parametrize("detached", [False, True])
def test_linger_does_not_end_a_cluster_that_runs_until_it_is_stopped(site, caplog, detached):
    if detached:  # as by `dsm restore`
        dsm.Cluster(nodes=1, name=site, detach=True).close()
    else:
        service.start(site, None, None, False, print)
    for linger in (None, 5, 0):
        with dsm.open(site, linger=linger) as cluster:
            cluster.default.add("opened")
            assert cluster.stats()["linger_s"] is None
    stale_segments.clean_expired()
    with dsm.open(site) as cluster:
        assert cluster["opened"] == 3
    assert not caplog.records


def test_numbers_in_settings_may_be_strings(site, configure):
    (cache,) = configure(default={"OPTIONS": {"MAX_ENTRIES": "300"}})
    assert cache._cache.cache_info().maxsize == 300
    storage = pytest.importorskip("dsm_native.limits").Storage(f"dsm://{site}?linger=7.5")
    assert storage.incr("a", 60) == 1
    with dsm.open(site) as cluster:
        assert cluster.stats()["linger_s"] == 7.5


def test_an_etcd_url_is_not_a_cache_location(configure):
    (cache,) = configure(default={"LOCATION": "etcd://web:s3cret@127.0.0.1:1/shop"})
    with pytest.raises(dsm.UsageError, match=r"web:\*\*\*@.*local to one host"):
        cache.get("a")
