"""Random reads, backing store changes and kills never leave a stale value in a cache."""

from __future__ import annotations

import contextlib
import random
import signal
import time

import pytest
from campaigns import choose_seed
from children import Child
from killer import kill_in_turn
from storages import Slow

SEED = choose_seed()
KEYS = 100  # few changes per key, so that no later change hides an error


def by_other_means(cache, storage, key, value):
    """Write to the database directly, bypassing the cache."""
    with cache.changing(key):
        if value is None:
            with contextlib.suppress(KeyError):
                del storage[key]
        else:
            storage[key] = value


def through(cache, _storage, key, value):
    if value is None:
        cache.pop(key, None)
    else:
        cache[key] = value


@pytest.mark.parametrize("change", [by_other_means, through])
@pytest.mark.parametrize("live", [False, True])
@pytest.mark.sampled(2)
def test_cache_converges_to_the_backing_store(shared, label, change, live):
    storage = Slow(shared, label)
    storage.trouble["all"] = 0.001
    cache = shared.cache(label, store=storage, live=live)  # nothing expires

    def work(seed, end):
        draw = random.Random(seed)
        while time.monotonic() < end:
            key, choice = draw.randrange(KEYS), draw.random()
            if choice < 0.4:
                change(cache, storage, key, draw.choice([None, [seed, choice], choice]))
            elif choice < 0.42:
                cache.invalidate(key)
            else:
                cache.get(key)

    assert kill_in_turn(work, 3, SEED) > 2
    for key in range(KEYS):
        assert cache.get(key) == storage.get(key), f"DSM_KILL_SEED={SEED}, key {key}"


def test_interrupt_releases_the_key_and_its_lock(shared, label):
    def interrupted(send):
        cache, chance = shared.cache(label, store={}, maxsize=5), random.Random(SEED)
        cache[1] = cache[2] = 0
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        for _ in range(500):
            with contextlib.suppress(KeyboardInterrupt):
                signal.setitimer(signal.ITIMER_REAL, chance.uniform(1e-5, 1e-3))
                for _ in range(100):  # bounded, because a finalizer may swallow it
                    with cache.changing(1):
                        cache.get(2)
                    cache.put(2, cache.get(1), timeout=20)
                signal.setitimer(signal.ITIMER_REAL, 0)
            assert not cache._entry(1).holders + cache._entry(2).holders
        send("free")

    with Child(interrupted) as child:
        assert child.receive() == "free"
