"""Measures a three-member Raft region against PySyncObj and etcd, and the cost of a dead leader.

The peers also run three processes and write nothing to disk. PySyncObj has no journal. etcd runs
with --unsafe-no-fsync, and receives requests through its JSON gateway on many connections.
Our throughput is that of `put_many`. Each peer is measured with one put per request, and with 100.
"""

import base64
import contextlib
import json
import multiprocessing
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator

import dsm_native as dsm
from benches.harness.machine import processor_ns
from benches.harness.rounds import Findings, Measurement, percentiles, quantile
from benches.harness.targets import Target
from dsm_native._native.cluster.members import signal_node

PAUSE_S = 0.1
ELECTION_S = 0.3  # the shortest, csrc/consensus/raft_member.c
IDLE_REGIONS = 5
ETCD_CONNECTIONS = 64
KEYS = 100


def free_port() -> int:
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        return int(found.getsockname()[1])


def in_a_row(region: dsm.ConsensusRegion, count: int) -> list[int]:
    """Nanoseconds of single puts, sorted."""
    taken = []
    for number in range(count):
        started = time.perf_counter_ns()
        region.put(number % KEYS, number)
        taken.append(time.perf_counter_ns() - started)
    return sorted(taken)


def ours_per_second(region: dsm.ConsensusRegion, count: int) -> float:
    started = time.perf_counter()
    region.put_many((number % KEYS, number) for number in range(count))
    return count / (time.perf_counter() - started)


def sync_object(addresses: list[str], place: int, count: int, batch: int, answer) -> None:
    """One of three processes of PySyncObj; the first writes."""
    from pysyncobj import SyncObj
    from pysyncobj.batteries import ReplDict

    values = ReplDict()
    others = [address for address in addresses if address != addresses[place]]
    node = SyncObj(addresses[place], others, consumers=[values])
    while not node.isReady():
        time.sleep(0.01)
    if place:
        time.sleep(600)
    done = []
    started = time.perf_counter()
    for number in range(count):
        values.update(dict.fromkeys(range(batch), number), callback=lambda *_: done.append(None))
    while len(done) < count:
        time.sleep(0.001)
    answer.put(count * batch / (time.perf_counter() - started))


def pysyncobj_per_second(count: int, batch: int) -> float:
    """Submit changes asynchronously, as PySyncObj's documentation advises."""
    context = multiprocessing.get_context("spawn")
    answer = context.Queue()
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    members = [
        context.Process(
            target=sync_object, args=(addresses, place, count, batch, answer), daemon=True
        )
        for place in range(3)
    ]
    for member in members:
        member.start()
    try:
        return float(answer.get(timeout=120))
    finally:
        for member in members:
            member.kill()
            member.join()


@contextlib.contextmanager
def etcd() -> Iterator[int]:
    """Three members on loopback; the port of the first."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder, contextlib.ExitStack() as opened:
        ports = [(free_port(), free_port()) for _ in range(3)]
        peers = ",".join(f"m{i}=http://127.0.0.1:{peer}" for i, (_, peer) in enumerate(ports))
        for i, (client, peer) in enumerate(ports):
            here, there = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"
            command = [
                "etcd", "--name", f"m{i}", "--data-dir", f"{folder}/{i}", "--unsafe-no-fsync",
                "--listen-client-urls", here, "--advertise-client-urls", here,
                "--listen-peer-urls", there, "--initial-advertise-peer-urls", there,
                "--initial-cluster", peers, "--log-level", "error",
            ]  # fmt: skip
            process = subprocess.Popen(command, stderr=subprocess.DEVNULL)
            opened.callback(process.wait)
            opened.callback(process.kill)
        yield ports[0][0]


def etcd_per_second(count: int, batch: int) -> float:
    """Time pipelined puts, with several outstanding on each connection."""
    keys = [base64.b64encode(b"%d" % number).decode() for number in range(batch)]
    puts = [{"key": key, "value": "dmFsdWU="} for key in keys]
    transaction = {"success": [{"request_put": put} for put in puts]}
    call, content = ("put", puts[0]) if batch == 1 else ("txn", transaction)
    body = json.dumps(content).encode()
    head = f"POST /v3/kv/{call} HTTP/1.1\r\nHost: etcd\r\nContent-Type: application/json\r\n"
    request = f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body
    each = max(1, count // ETCD_CONNECTIONS)
    with etcd() as port, contextlib.ExitStack() as opened:
        end = time.monotonic() + 30
        while True:  # until there is a leader
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)) as one:
                one.sendall(request)
                if b" 200 " in one.recv(4096):
                    break
            if time.monotonic() > end:
                raise TimeoutError("etcd has no leader after 30 s")
            time.sleep(0.1)
        connections = [
            opened.enter_context(socket.create_connection(("127.0.0.1", port)))
            for _ in range(ETCD_CONNECTIONS)
        ]
        started = time.perf_counter()
        for one in connections:
            one.sendall(request * each)
        for one in connections:
            answers = b""
            while answers.count(b"HTTP/1.1 200") < each:
                answers += one.recv(1 << 16)
        return batch * each * ETCD_CONNECTIONS / (time.perf_counter() - started)


def stable_leader(region: dsm.ConsensusRegion) -> int:
    while (leader := region.status().leader) is None or region.status().unresponsive:
        time.sleep(0.01)
    time.sleep(PAUSE_S)
    return leader


def leaders_killed(cluster: dsm.Cluster, region: dsm.ConsensusRegion, count: int) -> list[int]:
    """Nanoseconds from SIGKILL of the leader to the next acknowledged put, sorted."""
    taken = []
    for number in range(count):
        leader = stable_leader(region)
        started = time.perf_counter_ns()
        signal_node(cluster._handle, leader, "kill")  # `faults.kill` would also await the exit
        region.put("after", number, timeout=30)
        taken.append(time.perf_counter_ns() - started)
    return sorted(taken)


def leader_cut_off(cluster: dsm.Cluster, region: dsm.ConsensusRegion) -> float:
    """Return the number of election timeouts until another member leads."""
    leader = stable_leader(region)
    started = time.perf_counter()
    cluster.links.partition([leader], {*region.members} - {leader})
    while region.status().leader in (leader, None):
        time.sleep(0.001)
    taken = time.perf_counter() - started
    cluster.links.heal()
    time.sleep(ELECTION_S)
    return taken / ELECTION_S


def idle_share(seconds: float, **settings: str) -> float:
    """Return the CPU use of five idle regions, summed over all nodes, in percent of one CPU."""
    with dsm.Cluster(nodes=3) as cluster:
        pids = [node.pid for node in cluster.nodes]

        def used() -> float:
            return processor_ns(pids) / 1e9

        def share() -> float:
            time.sleep(PAUSE_S)
            before = used()
            time.sleep(seconds)
            return 100 * (used() - before) / seconds

        alone = share()
        for number in range(IDLE_REGIONS):
            cluster.region(str(number), **settings)["x"] = 1
        return share() - alone


def once(value: float, rounds: int = 1) -> Measurement:
    return Measurement(value, value, value, rounds)


def consensus(puts: int, many: int, kills: int, idle_s: float) -> Findings:
    """Measure write latency, throughput, failover and idle CPU use."""
    found = Findings()
    with dsm.Cluster(nodes=3, faults=True) as cluster:
        region = cluster.region("config", protocol="raft")
        assert isinstance(region, dsm.ConsensusRegion)
        in_a_row(region, puts // 10)
        single = in_a_row(region, puts)
        found.raw["agreed_put_us"] = percentiles(single)
        found.figures["agreed_put"] = once(quantile(single, 0.5) / 1e3, puts)
        rate = ours_per_second(region, many)
        killed = leaders_killed(cluster, region, kills)
        found.raw["agreed_kill_ms"] = [taken / 1e6 for taken in killed]
        found.figures["agreed_kill"] = once(quantile(killed, 0.99) / 1e6, kills)
        cut = [leader_cut_off(cluster, region) for _ in range(1 + kills // 5)]
        found.figures["agreed_cut"] = once(max(cut), len(cut))
    found.raw["agreed_per_second"] = {"ours": rate}
    for name, installed, per_second in (
        ("pysyncobj", _has_pysyncobj(), pysyncobj_per_second),
        ("etcd", shutil.which("etcd") is not None, etcd_per_second),
    ):
        for row, requests, batch in (
            (name, many // 20, 1),
            (f"{name}_batches", many // KEYS, KEYS),
        ):
            if installed:
                theirs = found.raw["agreed_per_second"][row] = per_second(requests, batch)
                found.figures[f"agreed_{row}"] = once(rate / theirs)
            else:
                found.unmeasured[f"agreed_{row}"] = f"{name} is not installed"
    found.figures["agreed_idle"] = once(idle_share(idle_s, protocol="raft"))
    found.figures["replica_idle"] = once(idle_share(idle_s, consistency="causal"))
    return found


def _has_pysyncobj() -> bool:
    try:
        import pysyncobj  # noqa: F401
    except ImportError:
        return False
    return True


TARGETS = (
    Target(
        "replica_idle", "CPU use of 5 idle replicated regions, share of one CPU", None, None, "%"
    ),
    Target("agreed_put", "Raft put, 3 members, one at a time, p50", 250.0, None, "µs"),
    Target(
        "agreed_pysyncobj",
        "Raft puts per second, concurrent / PySyncObj, single puts",
        10.0,
        None,
        at_least=True,
    ),
    Target(
        "agreed_etcd",
        "Raft puts per second, concurrent / etcd without fsync, single puts",
        20.0,
        None,
        at_least=True,
    ),
    Target(
        "agreed_kill", "SIGKILL of the leader until the next put, slowest of 20", 50.0, None, "ms"
    ),
    Target(
        "agreed_cut",
        "partition of the leader until a new one leads, worst case",
        3.0,
        None,
        "timeouts",
    ),
    Target("agreed_idle", "CPU use of 5 idle consensus regions, share of one CPU", 1.0, None, "%"),
    Target(
        "agreed_pysyncobj_batches",
        "Raft puts per second / PySyncObj, 100 puts per request",
        None,
        None,
        at_least=True,
    ),
    Target(
        "agreed_etcd_batches",
        "Raft puts per second / etcd, 100 puts per request",
        None,
        None,
        at_least=True,
    ),
)


def measure(quick: bool) -> Findings:
    if quick:
        return consensus(puts=50, many=2_000, kills=2, idle_s=0.2)
    return consensus(puts=3_000, many=100_000, kills=20, idle_s=2.0)
