"""CPython's tests of functools.lru_cache, with memoize in its place."""

from __future__ import annotations

import functools
import itertools
import unittest
from types import SimpleNamespace

import ours

import dsm_native as dsm

functools_tests = ours.theirs("test_functools")
serial = itertools.count()


def lru_cache(maxsize=128, typed=False):
    """Ours have names, are always typed, and refuse a negative size."""
    if callable(maxsize):
        return lru_cache()(maxsize)
    return dsm.memoize(f"lru{next(serial)}", maxsize=maxsize and max(0, maxsize))


@lru_cache()
def cached(x, y):
    return 3 * x + y


class LRUTest(functools_tests.TestLRU, unittest.TestCase):
    module = SimpleNamespace(
        **{**vars(functools), "lru_cache": lru_cache, "_CacheInfo": dsm.CacheInfo}
    )
    cached_func = (cached,)
    test_lru_reentrancy_with_len = None  # it replaces len() for the whole process

    @lru_cache()
    def cached_meth(self, x, y):
        return 3 * x + y

    @staticmethod
    @lru_cache()
    def cached_staticmeth(x, y):
        return 3 * x + y
