"""The memory budget, on the kernel's files as recorded in the guest of `make test-guest`.

`record_files` in tests/guest/scenarios/memory_programs.py has written cgroups/, on Linux 6.1 with
swap and `MemoryMax=128M`. The numbers stay the same while a test allocates.
"""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
from pathlib import Path

import pytest
from processes import environment

import dsm_native as dsm
from dsm_native._store.checkpoints import checkpoint
from dsm_native._tasks.scheduling.spill import SpillFile

MIB = 1 << 20
PRELUDE = """
import sys, dsm_native as dsm
from dsm_native._native.cluster.budget import Budget
MIB = 1 << 20
def open_cluster(**settings):
    return dsm.open(sys.argv[1], nodes=1, replication_factor=1, stripes=16, **settings)
"""


class Group:
    """An editable copy of a recording, which a program sees in place of the kernel's files."""

    def __init__(self, root, name, version):
        if subprocess.run(["unshare", "-m", "true"], capture_output=True).returncode:
            pytest.skip("needs a mount namespace")
        self.root, self.name = root, name
        recording = Path(__file__).with_name("cgroups") / f"v{version}.txt"
        for section in recording.read_text().split("==> /")[1:]:
            path, _, text = section.partition("\n")
            (root / path).parent.mkdir(parents=True, exist_ok=True)
            (root / path).write_text(text)
        self.folder = next(root.rglob("limited.service"))

    def replace(self, pattern, text, path):
        path = self.root / path
        path.write_text(re.sub(pattern, text, path.read_text()))

    def set(self, file, mebibytes):
        (self.folder / file).write_text(f"{mebibytes * MIB}\n")

    def use(self, private, shared, slab=0):
        self.set("memory.current", private + shared + slab)
        sizes = {"shmem": shared, "slab_reclaimable": slab, "active_file": 0, "inactive_file": 0}
        for field, size in sizes.items():
            self.replace(rf"\n{field} \d+", f"\n{field} {size * MIB}", self.folder / "memory.stat")

    def include_children(self):
        """Move the limit to the root. Only the first process sees the recorded name of a group."""
        for path in list(self.folder.iterdir()):
            path.rename(self.root / "sys/fs/cgroup" / path.name)
        self.folder = self.root / "sys/fs/cgroup"
        if "0::" not in Path("/proc/self/cgroup").read_text():
            pytest.skip("needs cgroup v2")

    def run(self, source):
        """Return the program's output, and its lines of standard error."""
        paths = ["sys/fs/cgroup", "proc/meminfo", "proc/sys/vm/swappiness", "proc/self/cgroup"]
        shell = "".join(f"mount --bind {one} /{one.replace('self', '$$')};" for one in paths)
        command = [sys.executable, "-c", PRELUDE + source, self.name]
        result = subprocess.run(
            ["unshare", "-m", "sh", "-ec", shell + 'exec "$@"', "sh", *command],
            cwd=self.root, env=environment(), capture_output=True, text=True, timeout=100,
        )  # fmt: skip
        assert result.returncode == 0, result.stderr
        return result.stdout.strip(), result.stderr.splitlines()

    def read_budget(self, field):
        return int(self.run(f"print(Budget().{field} // MIB)")[0])


@pytest.fixture
def group(tmp_path, name):
    return Group(tmp_path, name, 2)


@pytest.fixture
def throttled(group):
    group.set("memory.max", 1024)
    group.set("memory.high", 64)
    group.set("memory.swap.max", 0)
    return group


def test_page_cache_and_cached_names_are_free(group):
    assert group.read_budget("available") == 58


def test_version_1_also_limits_memory_and_swap_together(tmp_path, name):
    group = Group(tmp_path, name, 1)
    assert group.read_budget("available") == 30
    group.set("memory.memsw.limit_in_bytes", 256)
    group.set("memory.memsw.usage_in_bytes", 236)
    assert group.read_budget("available") == 8


@pytest.mark.parametrize(
    ("limit", "private", "shared", "available"),
    [(128, 116, 0, 4), (128, 70, 0, 29), (128, 20, 60, 16), (128, 20, 90, 0), (1024, 900, 0, 60)],
)
def test_margin_follows_the_limit_and_the_shared_memory(group, limit, private, shared, available):
    group.set("memory.max", limit)
    group.use(private, shared)
    assert group.read_budget("available") == available


def test_kernel_index_of_shared_pages_is_not_free(group):
    group.set("memory.max", 65536)
    group.use(128, 65200, slab=144)
    assert group.read_budget("available") == 0


def test_manager_starts_with_70_of_128_mib_in_use(group):
    group.use(70, 0)
    source = "from dsm_native import mp; print(mp.Manager().dict(a=1))"
    assert group.run(source) == ("{'a': 1}", [])


@pytest.mark.parametrize("obstacle", ["parent", "machine", "swappiness"])
def test_only_usable_swap_extends_the_high_limit(throttled, obstacle):
    throttled.use(20, 20)
    throttled.set("memory.swap.max", 100)
    assert throttled.read_budget("below_high") == 116
    if obstacle == "parent":
        throttled.set("../memory.swap.max", 10)
        throttled.set("../memory.swap.current", 10)
    elif obstacle == "machine":
        throttled.replace(r"SwapFree: +\d+", "SwapFree: 0", "proc/meminfo")
    else:
        throttled.replace(r"\d+", "0", "proc/sys/vm/swappiness")
    assert throttled.read_budget("below_high") == 16


def fill_cache(entries, bound=""):
    return f"""
pages = open_cluster().cache("pages", {bound})
for number in range({entries}):
    pages[number] = bytes(100_000)
print(len(pages))
"""


def test_cache_puts_evict_at_the_high_limit(throttled):
    throttled.use(34, 20)
    output, warnings = throttled.run(fill_cache(300, "max_bytes='40M'"))
    assert 0 < int(output) < 200
    assert not warnings


def test_small_cache_stays_intact_below_the_high_limit(throttled, name):
    throttled.use(52, 6)
    with dsm.open(name, nodes=1, replication_factor=1, stripes=16) as cluster:
        throttled.run(fill_cache(10))
        assert len(cluster.cache("pages")) == 10


def test_cache_with_a_bound_also_leaves_space_for_requests(group):
    group.use(68, 0)
    assert 200 < int(group.run(fill_cache(500, "max_bytes='60M'"))[0]) < 350


@pytest.mark.parametrize(("private", "count"), [(60, 0), (116, 1)])
def test_result_that_does_not_fit_arrives_after_one_warning(group, private, count):
    group.use(private, 0)
    source = "print(sum(map(len, open_cluster().map(bytes, [20 * MIB] * 2))) // MIB)"
    output, warnings = group.run(source)
    assert output == "40"
    assert ["memory limit of 128 MiB" in line for line in warnings] == [True] * count


@pytest.mark.parametrize(("private", "is_spilled"), [(20, False), (70, True)])
def test_result_leaves_the_full_margin_and_two_threads_copy_it_once(group, private, is_spilled):
    group.use(private, 0)
    source = """
import threading, time, types
from dsm_native._tasks.scheduling import copy_space, payloads
cluster = open_cluster()
codec = payloads.Payloads(cluster._handle)
codec.spill = payloads.SpillFile.create()
payload, number, [key] = codec.encode(bytes(10 * MIB))
task = types.SimpleNamespace(outcome=payload, outcome_codec=number)
rival, has_met, copies = threading.Thread(target=codec.open, args=[task]), threading.Event(), []
def start_rival(handle, size):
    copies.append(size)
    rival.start() if len(copies) == 1 else has_met.set()
    has_met.wait()
payloads.prepare_copy = start_rival
copy_space.time = types.SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: has_met.set())
codec.open(task)
rival.join()
print(len(copies), b"@" in key)
"""
    assert group.run(source) == (f"1 {is_spilled}", [])


TASKS = """
import os, numpy as np
from concurrent.futures import wait
from dsm_native._tasks.scheduling.diverted import diverted_results, release_inherited
cluster = open_cluster()
wait([first := cluster.submit(int)])
scheduler = first._scheduler
def create(kind):
    data = bytes(range(128)) * (8 * MIB // 128)
    return [data, data.decode(), np.frombuffer(data, "u1").copy(), [bytearray(data), 1]][kind]
def is_intact(value, kind):
    return bool(np.all(value == create(kind))) and (kind != 2 or value.flags.writeable)
def measure_file():
    cluster.submit(int).result()
    scheduler.release_unused()
    return os.fstat(scheduler.payloads.spill.address[1]).st_blocks * 512 // MIB
"""


@pytest.fixture
def crowded(group):
    with contextlib.closing(SpillFile.create()) as file:
        if file.measure_disk_space() < 1024 * MIB:
            pytest.skip("needs a temporary directory on a disk")
    group.include_children()
    group.use(60, 0)
    return group


def test_unread_results_wait_on_the_disk_and_outlast_their_cluster(crowded):
    source = """
futures = [cluster.submit(create, kind) for kind in [0, 1, 2, 3, 0, 0]]
wait(futures)
print(len(diverted_results), measure_file() >= 48)
futures.pop().result()
del futures[-1]
while measure_file() >= 40:
    pass
cluster.close()
print(all(is_intact(future.result(), kind) for kind, future in enumerate(futures)))
"""
    assert crowded.run(TASKS + source) == ("6 True\nTrue", [])


def test_diverted_result_is_retained_until_a_forked_child_exits(crowded):
    source = """
import warnings
warnings.simplefilter("ignore")
wait([future := cluster.submit(create, 0)])
measure_file()
reader, writer = os.pipe()
if not (pid := os.fork()):
    os.read(reader, 1)
    os._exit(7 * is_intact(future.result(), 0))
future.result()
release_inherited()
measure_file()
os.write(writer, b"x")
print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
while measure_file() >= 8:
    pass
"""
    assert crowded.run(TASKS + source) == ("7", [])


def test_unread_inputs_of_other_tasks_hold_no_descriptors(crowded):
    crowded.use(63, 0)
    source = """
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, [len(os.listdir("/proc/self/fd")) + 20] * 2)
wait(futures := [cluster.submit(bytes, MIB) for _ in range(40)])
print(len(diverted_results), sum(cluster.submit(len, one).result() for one in futures) // MIB)
"""
    assert crowded.run(TASKS + source) == ("40 40", [])


def test_task_does_not_use_an_input_that_another_thread_is_still_storing(crowded):
    source = """
import threading
wait([result := cluster.submit(create, 0)])
payloads, storing, resumed = scheduler.payloads, threading.Event(), threading.Event()
def store_later(*arguments):
    del payloads.store
    storing.set()
    resumed.wait()
    return payloads.store(*arguments)
payloads.store = store_later
(thread := threading.Thread(target=cluster.submit, args=[len, result], daemon=True)).start()
storing.wait()
try:
    print(cluster.submit(is_intact, result, 0).result())
finally:
    resumed.set()
thread.join()
"""
    assert crowded.run(TASKS + source)[0] == "True"


def test_diverted_data_passes_through_maps_and_dependent_tasks(crowded):
    source = """
kinds = range(4)
checks = cluster.map(is_intact, cluster.map(create, kinds), kinds)
checks += [cluster.submit(is_intact, cluster.submit(create, one), one).result() for one in kinds]
while measure_file() >= 8:
    pass
print(sum(checks))
"""
    assert crowded.run(TASKS + source) == ("8", [])


def test_only_arguments_that_each_node_copies_are_diverted(crowded):
    crowded.use(50, 0)
    source = """
for kind in range(3):
    _, _, [entry] = scheduler.payloads.encode_call((create(kind),), {})
    print(b"@" in entry.key)
"""
    assert crowded.run(TASKS + source) == ("True\nTrue\nFalse", [])


@pytest.mark.parametrize(("private", "count"), [(60, 0), (116, 1)])
def test_data_that_cannot_wait_on_a_disk_warns_near_the_limit(group, private, count):
    group.use(private, 0)
    source = f"import os; os.environ['TMPDIR'] = '/dev/shm'{TASKS}"
    _, warnings = group.run(source + "scheduler.payloads.encode(bytes(16 * MIB))")
    assert ["set TMPDIR" in line for line in warnings] == [True] * count


@pytest.mark.parametrize(("private", "count"), [(80, 0), (116, 1)])
def test_mp_pool_warns_before_a_result_that_does_not_fit(group, private, count):
    group.include_children()
    group.use(private, 0)
    source = """
from dsm_native import mp
with mp.get_context("fork").Pool(1) as pool:
    print(sum(map(len, pool.imap(bytes, [20 * MIB] * 3))) // MIB)
"""
    output, warnings = group.run(source)
    assert output == "60"
    assert ["memory limit" in line for line in warnings] == [True] * count


def test_cache_yields_to_the_copy_of_a_result(group, name):
    group.use(65, 40)
    with dsm.open(name, nodes=1, replication_factor=1, stripes=16) as cluster:
        pages = cluster.cache("pages")
        pages.update(dict.fromkeys(range(150), bytes(100_000)))
        source = "from dsm_native._tasks.scheduling.copy_space import prepare_copy\n"
        source += "prepare_copy(open_cluster()._handle, {} * MIB)"
        group.run(source.format(100))  # no eviction could make space for it
        assert len(pages) == 150
        group.run(source.format(20))
        assert len(pages) < 150


def test_other_writes_succeed_at_the_high_limit_with_one_warning(throttled):
    throttled.use(30, 40)
    _, [warning] = throttled.run("with open_cluster() as cluster: cluster[0] = bytes(MIB)")
    assert "(MemoryHigh) of 64 MiB" in warning


@pytest.mark.parametrize("shared", [0, 20])
def test_idle_cache_yields_at_the_high_limit_only_to_its_own_group(throttled, name, shared):
    throttled.use(58 - shared, shared)
    with dsm.open(name, nodes=1, replication_factor=1, stripes=16) as cluster:
        pages = cluster.cache("pages")
        pages.update(dict.fromkeys(range(150), bytes(100_000)))
        throttled.run("open_cluster().close()")
        assert (len(pages) < 150) == bool(shared)


@pytest.mark.parametrize(("bound", "least", "most"), [("", 150, 170), ("maxsize=300", 300, 300)])
def test_cache_without_a_bound_takes_a_quarter_of_the_limit(group, bound, least, most):
    group.use(0, 0)
    group.set("memory.max", 64)
    output, warnings = group.run(fill_cache(300, bound))
    assert least <= int(output) <= most
    assert not warnings


@pytest.mark.parametrize(
    ("settings", "shared", "store", "count"),
    [
        ("data_dir='data'", 0, "region", 1),
        ("data_dir='data'", 24, "region", 0),
        ("data_dir='data'", 0, "cache", 0),
        ("", 0, "region", 0),
    ],
)
def test_service_warns_of_data_that_it_could_not_load(group, name, settings, shared, store, count):
    group.use(100 - 2 * shared, shared)
    with dsm.open(
        name,
        nodes=1,
        replication_factor=1,
        stripes=16,
        data_dir=group.root / "data",
        checkpoint_interval=600,
    ) as cluster:
        getattr(cluster, store)("orders").update(dict.fromkeys(range(20), bytes(MIB)))
        _, warnings = group.run(f"with open_cluster({settings}) as cluster: cluster[0] = 0")
    assert ["memory limit of 128 MiB" in line for line in warnings] == [True] * count


@pytest.mark.parametrize("is_size_recorded", [True, False])
def test_start_borrows_from_the_margin_or_names_its_need(
    group, name, monkeypatch, is_size_recorded
):
    def read_files():
        return {path: path.read_bytes() for path in data.rglob("*") if path.is_file()}

    if not is_size_recorded:
        monkeypatch.setattr(checkpoint, "review_need", lambda _: None)
    data = group.root / "data"
    with dsm.open(name, nodes=1, replication_factor=1, stripes=16, data_dir=data) as cluster:
        cluster[0] = bytes(20 * MIB)
    saved = read_files()
    source = """
try:
    print(len(open_cluster(data_dir="data")[0]) // MIB, Budget().available // MIB)
except dsm.StoreFullError as error:
    print(error)
"""
    group.use(110, 0)
    assert re.search(r"needs about 2[0-3] MiB.*the memory limit, 128 MiB", group.run(source)[0])
    assert read_files() == saved
    group.use(96, 0)
    assert group.run(source)[0] == "20 16"


ADAPTER = """
import asyncio, pathlib
cluster = open_cluster()
message = {{"data": bytes(MIB)}}
{}
def send_all(count):
    try:
        for _ in range(count):
            send()
    except Exception as error:
        print(type(error).__name__)
    print(retention.exceeds(20 * MIB))
send_all(20)
next(pathlib.Path().rglob("limited.service/memory.current")).write_text(str(47 * MIB))
send_all(30)
"""
LAYER = """
from dsm_native import channels
layer = channels.ChannelLayer(cluster.name, max_bytes={}, linger=0)
asyncio.run(layer.group_add("room", "idle"))
retention = layer._store(channels.{}).retention
send = lambda: asyncio.run(layer.{}("room", message))
"""
LINK = """
from dsm_native.socketio import _Link
link = _Link(cluster.name, "events", 100, None, {"linger": 0})
link.open()
retention, send = link._retention, lambda: link.publish(message)
"""


@pytest.mark.needs(shm_mib=300)
@pytest.mark.parametrize(
    ("library", "setup", "outcome", "warning_count"),
    [
        ("channels", LAYER.format(None, "_GROUPS", "group_send"), "False", 1),
        ("channels", LAYER.format(99 * MIB, "_GROUPS", "group_send"), "StoreFullError\nTrue", 0),
        ("channels", LAYER.format(None, "_DIRECT", "send"), "ChannelFull\nTrue", 0),
        ("socketio", LINK, "False", 0),
    ],
    ids=["group", "given bound", "direct", "socketio"],
)
def test_default_bound_of_messages_follows_the_limit_once_they_do_not_fit(
    group, library, setup, outcome, warning_count
):
    pytest.importorskip(library)
    group.set("memory.max", 48)
    group.use(10, 0)
    output, warnings = group.run(ADAPTER.format(setup))
    assert (output, len(warnings)) == (f"True\n{outcome}", warning_count)
