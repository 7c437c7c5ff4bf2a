"""Caches: hits beside a plain `get` and other libraries, a killed loader, the hit ratio.

What a miss costs is mostly the user's own function. All take turns in one run, with the same 64
bytes under the same 1,000 keys, and functions of one int. DSM_TRACE names a file of requests for
the hit ratio: big-endian 32-bit keys, packed by xz, as Caffeine's simulator has those of cache2k.
"""

import functools
import lzma
import multiprocessing
import os
import signal
import struct
import tempfile
import threading
import time
from contextlib import ExitStack

from peers import PeerAbsentError, open_peer
from rounds import Findings, Measurement, interleave, one_round, ratio, spread

import dsm_native

KEYS = 1000
VALUE = b"v" * 64
LARGE = list(range(10_000))
ENTRIES = 1024
RIVAL_KEYS = 100  # they take a hundred times as long


def compute(number: int) -> bytes:
    return VALUE


def by_diskcache(opened: ExitStack):
    import diskcache

    folder = opened.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
    return diskcache.Cache(folder).memoize(expire=3600)(compute)


def redis_url(opened: ExitStack) -> str:
    return f"unix://{opened.enter_context(open_peer('Redis, unix socket')).folder}/socket"


def by_dogpile(opened: ExitStack):
    from dogpile.cache import make_region

    region = make_region().configure("dogpile.cache.redis", 3600, {"url": redis_url(opened)})
    return region.cache_on_arguments()(lambda number: compute(number))


def by_django(opened: ExitStack):
    from django.core.cache.backends.redis import RedisCache

    return functools.partial(RedisCache(redis_url(opened), {}).get_or_set, default=VALUE)


RIVALS = {"diskcache": by_diskcache, "dogpile": by_dogpile, "django": by_django}


def load_forever(cache, key: int, loading) -> None:
    cache.get_or_load(key, lambda _: (loading.send(None), time.sleep(60)))


def loader_killed(cache, key: int) -> float:
    """Milliseconds from SIGKILL of a loader until one who has waited for it loads."""
    context = multiprocessing.get_context("forkserver")
    ours, theirs = context.Pipe()
    loader = context.Process(target=load_forever, args=(cache, key, theirs))
    loader.start()
    ours.recv()
    load = (key, lambda _: time.perf_counter())
    waiter = threading.Thread(target=cache.get_or_load, args=load)
    waiter.start()
    time.sleep(0.02)
    killed = time.perf_counter()
    os.kill(loader.pid, signal.SIGKILL)
    waiter.join()
    loader.join()
    return 1e3 * (cache[key] - killed)


def beyond_lru(cluster, path: str) -> Measurement:
    """Points of hit ratio."""
    with lzma.open(path) as file:
        keys = [key for (key,) in struct.iter_unpack(">i", file.read())]
    cache = cluster.cache("bench trace", load=compute, maxsize=ENTRIES)
    lru = functools.lru_cache(ENTRIES)(compute)
    call_each(cache.get, keys)
    call_each(lru, keys)
    ours, theirs = (100 * each.cache_info().hits / len(keys) for each in (cache, lru))
    note = f"{os.path.basename(path)}: {ours:.2f} % against {theirs:.2f} %"
    return Measurement(*[ours - theirs] * 3, 1, note)


def call_each(function, keys) -> None:
    for key in keys:
        function(key)


def caches(cluster, rounds: int) -> Findings:
    texts = [f"key {number}" for number in range(KEYS)]
    stores = {
        "get": cluster.region("bench plain"),
        "hit": cluster.cache("bench cache"),
        "hit, expires": cluster.cache("bench ttl", ttl=3600),
        "hit, live": cluster.cache("bench live", live=True),
    }
    contenders = {}
    for label, store in stores.items():
        for text in texts[:10] if label == "hit, live" else texts:
            store[text] = LARGE if label == "hit, live" else VALUE
        asked = texts[:10] * (KEYS // 10) if label == "hit, live" else texts
        arguments = functools.partial(lambda get, asked: (get, asked), store.get, asked)
        contenders[label] = one_round(arguments, call_each, KEYS)
    found = Findings()
    functions = {
        "lru_cache": functools.lru_cache(maxsize=None)(compute),
        "memoize": dsm_native.memoize("bench memoize", ttl=3600)(compute),
    }
    with ExitStack() as opened:
        for label, make in RIVALS.items():
            try:
                functions[label] = make(opened)
            except (ImportError, PeerAbsentError) as reason:
                found.unmeasured[f"memoize_{label}"] = f"{label}: not installed: {reason}"
        for label, function in functions.items():
            asked = range(RIVAL_KEYS if label in RIVALS else KEYS)
            arguments = functools.partial(tuple, (function, asked))
            contenders[label] = one_round(arguments, call_each, len(asked))
        taken = found.raw["ns_per_cache_hit"] = interleave(contenders, rounds)
    found.figures["cache_hit"] = ratio(taken["hit"], taken["get"])
    found.figures["cache_hit_ttl"] = ratio(taken["hit, expires"], taken["get"])
    found.figures["cache_hit_live"] = spread([ns / 1e3 for ns in taken["hit, live"]])
    found.figures["memoize_lru"] = ratio(taken["memoize"], taken["lru_cache"])
    for label in RIVALS.keys() & taken.keys():
        found.figures[f"memoize_{label}"] = ratio(taken[label], taken["memoize"])
    killed = [loader_killed(stores["hit"], key) for key in range(rounds)]
    found.figures["loader_killed"] = spread(killed)
    if "DSM_TRACE" in os.environ:
        found.figures["hit_ratio"] = beyond_lru(cluster, os.environ["DSM_TRACE"])
    else:
        found.unmeasured["hit_ratio"] = "a trace is not installed: see benches/caches.py"
    return found
