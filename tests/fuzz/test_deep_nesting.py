"""No call crashes on a key or value that is nested far beyond the limit."""

from __future__ import annotations

from processes import run

CHILD = """
import dsm_native as dsm, tempfile
from dsm_native import Manager

deep_key, deep_list = (), []
for _ in range(60_000):
    deep_key, deep_list = (deep_key,), [deep_list]
with dsm.Cluster(nodes=1, stripes=2) as c, tempfile.TemporaryDirectory() as folder:
    cache, causal = c.cache("cache"), c.region("causal", consistency="causal")
    table = dsm.stores.SQLite(folder + "/table.db")
    calls = {
        "cache key": lambda: cache.put(deep_key, 1),
        "cache value": lambda: cache.put(1, deep_list),
        "replicated key": lambda: causal.put(deep_key, 1),
        "replicated value": lambda: causal.put(1, deep_list),
        "get_many": lambda: c.default.get_many([deep_key]),
        "put_many": lambda: c.default.put_many([(deep_key, 1)]),
        "transaction key": lambda: c.transact(lambda each: each.put(deep_key, 1)),
        "transaction value": lambda: c.transact(lambda each: each.put(1, deep_list)),
        "key lock": lambda: c.default.lock(deep_key).acquire(),
        "wait": lambda: c.default.wait(deep_key, timeout=0),
        "memoize key": lambda: dsm.memoize("memo")(len)(deep_key),
        "memoize list": lambda: dsm.memoize("memo")(len)(deep_list),
        "ring": lambda: dsm.HashRing(["a"]).node_for(deep_key),
        "queue": lambda: c.queue("queue").put(deep_list),
        "channel": lambda: c.channel("channel").put(deep_list),
        "task": lambda: c.submit(len, deep_list).result(),
        "near": lambda: c.submit(abs, 1, near=deep_key).result(),
        "SQLite key": lambda: table.update([(deep_key, 1)]),
        "SQLite value": lambda: table.update([(1, deep_list)]),
        "managed list": lambda: Manager(c).list([deep_list]),
        "managed key": lambda: Manager(c).dict().setdefault(deep_key, 1),
    }
    for name, call in calls.items():
        try:
            call()
            print(name, "was accepted", flush=True)
        except (dsm.DSMError, RecursionError):
            pass
    assert c.check().clean
"""


def test_deep_keys_and_values_are_refused_everywhere():
    ran = run(CHILD)
    assert (ran.returncode, ran.stdout) == (0, ""), ran.stderr[-2000:]
