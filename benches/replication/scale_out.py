"""Multiple machines: etcd regions against the bare gateway.

Everything runs on this machine. Three etcd members use loopback and no disk, and two clusters
represent the hosts.
"""

import functools
import http.client
import json
import shutil
import time

import dsm_native as dsm
from benches.harness.rounds import (
    Findings,
    Measurement,
    interleave,
    one_round,
    percentiles,
    quantile,
    ratio,
)
from benches.harness.targets import Target
from benches.replication.consensus import etcd

VALUE = b"v" * 64
HOSTS = ("bench.left", "bench.right")
ETCD_ROWS = ("near_get", "near_seen", "etcd_put", "etcd_get")


def repeat(call, arguments) -> None:
    for each in arguments:
        call(*each)


def bare_call(port: int):
    """Send raw requests to etcd's gateway without decoding the responses."""
    connection = http.client.HTTPConnection("127.0.0.1", port)

    def call(path: str, body: bytes) -> None:
        connection.request("POST", path, body, {"Content-Type": "application/json"})
        connection.getresponse().read()

    return call


def seen_elsewhere(here, there, count: int) -> list[int]:
    """Nanoseconds from the return of a put until another host's copy shows it, sorted."""
    taken = []
    for number in range(count):
        here.put("seen", number)
        started = time.perf_counter_ns()
        while there.get("seen") != number:
            pass
        taken.append(time.perf_counter_ns() - started)
    return sorted(taken)


def regions(rounds: int, calls: int) -> Findings:
    """The rows about etcd."""
    found = Findings()
    with etcd() as port:
        url = f"etcd://127.0.0.1:{port}/bench"
        alone = dsm.open(f"{url}.alone")  # no copy of it is fed by this process
        with alone, dsm.open(url, host=HOSTS[0]) as left, dsm.open(url, host=HOSTS[1]) as right:
            region, plain = left.region("pages"), left.host.region("plain")
            near = left.region("pages", consistency="causal")
            keys = [(f"key {number}",) for number in range(100)]
            region.put_many((key, VALUE) for (key,) in keys)
            plain.put_many((key, VALUE) for (key,) in keys)
            reads = keys * 100
            local = {
                name: one_round(lambda call=store.get: (call, reads), repeat, len(reads))
                for name, store in (("near", near), ("get", plain))
            }
            taken = interleave(local, rounds)
            found.figures["near_get"] = ratio(taken["near"], taken["get"])
            seen = seen_elsewhere(region, right.region("pages", consistency="eventual"), calls * 5)
            found.figures["near_seen"] = Measurement(
                quantile(seen, 0.5) / 1e6, seen[0] / 1e6, quantile(seen, 0.99) / 1e6, len(seen)
            )
            found.raw["near_seen_us"] = percentiles(seen)
            bare = bare_call(port)
            key = "a2V5"
            put = ("/v3/kv/put", json.dumps({"key": key, "value": "dmFs" * 22}).encode())
            get = ("/v3/kv/range", json.dumps({"key": key}).encode())
            bare(*put)
            region = alone.region("pages")
            remote = {
                "put": (region.put, [("key 1", VALUE)] * calls),
                "bare put": (bare, [put] * calls),
                "strong get": (region.get, [("key 1",)] * calls),
                "bare get": (bare, [get] * calls),
            }
            contenders = {
                name: one_round(functools.partial(tuple, arguments), repeat, calls)
                for name, arguments in remote.items()
            }
            taken |= interleave(contenders, rounds)
            found.figures["etcd_put"] = ratio(taken["bare put"], taken["put"])
            found.figures["etcd_get"] = ratio(taken["bare get"], taken["strong get"])
            found.raw["ns_per_remote_call"] = taken
    return found


def scale_out(rounds: int, calls: int) -> Findings:
    """The rows of the table."""
    found = Findings()
    if shutil.which("etcd") is None:
        found.unmeasured |= dict.fromkeys(ETCD_ROWS, "etcd is not installed")
    else:
        found.merge(regions(rounds, calls))
    return found


TARGETS = (
    Target("near_get", "get from the host's replica of an etcd region / local get", 1.5, None),
    Target(
        "near_seen", "replication lag to another host after a put returns, p50", 5.0, None, "ms"
    ),
    Target("etcd_put", "puts per second / direct requests to etcd", 0.8, None, at_least=True),
    Target(
        "etcd_get", "strong gets per second / direct requests to etcd", 0.8, None, at_least=True
    ),
)


def measure(quick: bool) -> Findings:
    if quick:
        return scale_out(rounds=2, calls=5)
    return scale_out(rounds=7, calls=20)
