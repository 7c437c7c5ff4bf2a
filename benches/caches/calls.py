"""Cache benchmarks: hits, evictions, misses, counters, write-back and scaling.

Contenders take turns in one run. The hit rows read the same 64 bytes under 1,000 keys, and the
other rows store a record that pickles to about 300 bytes.
"""

import functools
import glob
import itertools
import multiprocessing
import os
import pickle
import random
import signal
import tempfile
import threading
import time
from contextlib import ExitStack

import dsm_native
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings, Measurement, interleave, one_round, ratio, spread
from benches.harness.targets import Target
from benches.peers import OURS, PeerAbsentError, open_peer

KEYS = 1000
VALUE = b"v" * 64
LARGE = list(range(10_000))
RIVAL_KEYS = 100  # they take a hundred times as long
RECORD = {"id": 7, "name": "Ada Lovelace", "tags": ["a", "b", "c"], "score": 1.5, "text": "x" * 200}
CAPACITY = 5000
TTL_S = 300
OPERATIONS = 5000  # of one pass
ZIPF_KEYS, ZIPF_EXPONENT = 25_000, 1.15  # about 90 % hits
FULL_STORE_BYTES, FULL_BOUND_BYTES = 32 << 20, 24 << 20
SCALING_S = 0.1  # of one round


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
    """Return the milliseconds from SIGKILL of a loader until a waiting caller loads."""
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


def call_each(function, keys) -> None:
    for key in keys:
        function(key)


def record_of(_key) -> dict:
    return RECORD


def put_each(put, keys, value) -> None:
    for key in keys:
        put(key, value)


def set_each(put, keys, value) -> None:
    for key in keys:
        put(value, key)


def new_keys():
    """Return a function that returns a pass of keys that were never used before."""
    numbers = itertools.count()
    return lambda: [f"key {number}" for number in itertools.islice(numbers, OPERATIONS)]


def zipf_keys():
    """Return a function that returns the next pass of a Zipf sequence, the same for everyone."""
    draw, keys = random.Random(1), [f"key {rank}" for rank in range(ZIPF_KEYS)]
    sums = list(itertools.accumulate((rank + 1) ** -ZIPF_EXPONENT for rank in range(ZIPF_KEYS)))
    return lambda: draw.choices(keys, cum_weights=sums, k=OPERATIONS)


def calling(function, keys):
    for _ in range(10):  # fill the cache
        call_each(function, keys())
    return one_round(lambda: (function, keys()), call_each, OPERATIONS)


def putting(put, keys, loop=put_each, value=RECORD):
    return one_round(lambda: (put, keys(), value), loop, OPERATIONS)


def by_warp_cache(opened: ExitStack, label: str):
    """Its shared backend names its files after the function, and never removes them."""
    import warp_cache

    def function(_key):
        return RECORD

    function.__qualname__ = f"bench_{label}_{os.getpid()}"
    cached = warp_cache.cache(max_size=CAPACITY, ttl=TTL_S, backend="shared")(function)
    for path in glob.glob(f"/dev/shm/warp_cache_*_{function.__qualname__}_*"):
        opened.callback(os.remove, path)
    return cached


def by_cachetools():
    import cachetools

    return cachetools.cached(cachetools.TTLCache(CAPACITY, TTL_S))(record_of)


def by_redis_set(opened: ExitStack):
    client = opened.enter_context(open_peer("Redis, unix socket")).client
    keys = [f"key {number}" for number in range(OPERATIONS // 20)]
    return one_round(
        lambda: (lambda key, value: client.set(key, pickle.dumps(value, 5)), keys, RECORD),
        put_each,
        len(keys),
    )


def writing_rows(cluster, rounds: int) -> Findings:
    """Measure each row against its peer, with default settings."""
    found = Findings()
    bounded = {"maxsize": CAPACITY, "ttl": TTL_S}
    same_keys = [f"key {number}" for number in range(OPERATIONS)].copy
    zipf = cluster.cache("bench zipf", load=record_of, **bounded)
    back = cluster.cache("bench back", store={}, write="back")
    memoized = dsm_native.memoize("bench miss", cluster=cluster.name, **bounded)(record_of)
    with ExitStack() as opened:
        rows = {
            "cache_bounded": (
                calling(zipf.get, zipf_keys()),
                lambda: calling(by_warp_cache(opened, "zipf"), zipf_keys()),
            ),
            "cache_evict": (
                putting(cluster.cache("bench evict", **bounded).put, new_keys()),
                lambda: putting(by_warp_cache(opened, "evict").set, new_keys(), set_each),
            ),
            "memoize_miss": (
                calling(memoized, new_keys()),
                lambda: calling(by_cachetools(), new_keys()),
            ),
            "cache_counter": (
                calling(cluster.cache("bench counters", ttl=TTL_S).add, same_keys),
                lambda: calling(cluster.region("bench plain counters").add, same_keys),
            ),
            "cache_write_back": (putting(back.put, same_keys), lambda: by_redis_set(opened)),
        }
        for name, (ours, open_peer_round) in rows.items():
            try:
                contenders = {"dsm_native": ours, "peer": open_peer_round()}
            except (ImportError, PeerAbsentError) as reason:
                found.unmeasured[name] = f"the peer is not installed: {reason}"
                continue
            taken = found.raw[f"ns_per_{name}"] = interleave(contenders, rounds)
            note = "{:.2f} µs against {:.2f} µs".format(
                *(spread(taken[label]).value / 1e3 for label in contenders)
            )
            if name == "cache_bounded":
                hits, misses, *_ = zipf.cache_info()
                note += f", {hits / (hits + misses):.0%} hits"
            found.figures[name] = ratio(taken["dsm_native"], taken["peer"], note)
    back.flush()
    found.figures["cache_full_store"] = full_store(rounds)
    found.figures["cache_scaling"] = evicting_processes(cluster, rounds)
    return found


def put_pages(cache, keys, pages) -> None:
    for key, page in zip(keys, pages, strict=True):
        cache[key] = page


def full_store(rounds: int) -> Measurement:
    """Return the cost of a put that evicts in a full store, relative to one at the bound."""
    draw, keys = random.Random(1), new_keys()
    pages = [bytes(draw.randint(1000, 3000)) for _ in range(OPERATIONS)]

    def contender(cache):
        for _ in range(2 * FULL_STORE_BYTES // sum(map(len, pages))):
            put_pages(cache, keys(), pages)
        return one_round(lambda: (cache, keys(), pages), put_pages, OPERATIONS)

    with (
        dsm_native.Cluster(1, segment_bytes=FULL_STORE_BYTES) as small,
        dsm_native.Cluster(1) as large,
    ):
        contenders = {
            "full": contender(small.cache("pages")),
            "bound": contender(large.cache("pages", max_bytes=FULL_BOUND_BYTES)),
        }
        taken = interleave(contenders, rounds)
    return ratio(taken["full"], taken["bound"])


def evict_on_request(cache, number: int, pipe) -> None:
    """Put new keys from each start time that arrives, and report the puts per second."""
    keys, put = itertools.count(number << 40), cache.put
    while (start := pipe.recv()) is not None:
        while time.monotonic() < start:
            pass
        puts = 0
        while (now := time.monotonic()) < start + SCALING_S:
            put_each(put, itertools.islice(keys, 200), RECORD)
            puts += 200
        pipe.send(puts / (now - start))


def evicting_processes(cluster, rounds: int) -> Measurement:
    """Return the throughput of two processes that evict from one cache, relative to one."""
    cache = cluster.cache("bench scaling", maxsize=CAPACITY, ttl=TTL_S)
    context = multiprocessing.get_context("forkserver")
    pipes = [context.Pipe() for _ in range(2)]
    workers = [
        context.Process(target=evict_on_request, args=(cache, number, theirs), daemon=True)
        for number, (_ours, theirs) in enumerate(pipes)
    ]
    for worker in workers:
        worker.start()

    def throughput(count: int) -> float:
        start = time.monotonic() + 0.005
        for ours, _theirs in pipes[:count]:
            ours.send(start)
        return sum(ours.recv() for ours, _theirs in pipes[:count])

    throughput(2)
    one, two = zip(*((throughput(1), throughput(2)) for _ in range(min(rounds, 11))), strict=True)
    for worker, (ours, _theirs) in zip(workers, pipes, strict=True):
        ours.send(None)
        worker.join()
    note = f"{spread(two).value:,.0f} against {spread(one).value:,.0f} puts per second"
    return ratio(two, one, note)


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
    found.merge(writing_rows(cluster, rounds))
    return found


TARGETS = (
    Target("cache_hit", "cache hit, 64 B / get", 1.5, None),
    Target("cache_hit_ttl", "cache hit with a TTL, 64 B / get", 1.5, None),
    Target("cache_hit_live", "hit on a list of 10,000 numbers, live=True", 1.0, None, "µs"),
    Target("memoize_lru", "memoize hit / functools.lru_cache", 3.0, None),
    Target("memoize_diskcache", "diskcache memoize hit / dsm_native", 20.0, None, at_least=True),
    Target(
        "memoize_dogpile", "dogpile.cache hit with Redis / dsm_native", 20.0, None, at_least=True
    ),
    Target("memoize_django", "Django Redis backend hit / dsm_native", 20.0, None, at_least=True),
    Target("cache_bounded", "bounded cache with a TTL, Zipf keys / warp_cache, shared", 1.0, 0.5),
    Target("cache_evict", "cache put of a record that evicts / warp_cache, shared", 1.4, 1.0),
    Target("cache_full_store", "cache put that evicts in a full store / at the bound", 2.0, None),
    Target("cache_scaling", "2 processes that both evict / 1 process", 1.3, None, at_least=True),
    Target("memoize_miss", "bounded memoize miss / cachetools TTLCache", 1.5, 0.5),
    Target("cache_counter", "counter with a TTL / add of a region", 1.5, 1.1),
    Target("cache_write_back", "write-back put of a record / Redis SET", 0.06, 0.03),
    Target("loader_killed", "SIGKILL of a loader until the next one starts", 1.0, None, "ms"),
)
COMPARISONS = (
    Comparison(
        "Bounded cache with a TTL, Zipf keys",
        "ns_per_cache_bounded",
        "dsm_native",
        {"peer": "warp_cache"},
    ),
    Comparison("Cache put that evicts", "ns_per_cache_evict", "dsm_native", {"peer": "warp_cache"}),
    Comparison(
        "`memoize` hit",
        "ns_per_cache_hit",
        "memoize",
        {"lru_cache": "`functools.lru_cache`, not shared"},
    ),
)


def measure(quick: bool) -> Findings:
    with open_peer(OURS) as ours:
        return caches(ours.cluster, rounds=4 if quick else 15)
