"""Large data gets huge pages, and stays correct if the kernel refuses them or a writer dies."""

from __future__ import annotations

import mmap
import re
import subprocess
from pathlib import Path

import pytest
from small_shm import MIB, run_in_small_shm

import dsm_native as dsm
from dsm_native._native.huge_pages import HUGE_PAGE_BYTES, SharedMapping
from dsm_native._values.arrays.memory_files import create_memfd

PRELUDE = """if True:
        import ctypes, itertools, os, signal, warnings, numpy as np, dsm_native as dsm
        warnings.simplefilter("ignore", DeprecationWarning)
        def knob(name):
            return ctypes.c_int.in_dll(ctypes.CDLL(None), name)
        def used():
            info = os.statvfs("/dev/shm")
            return (info.f_blocks - info.f_bfree) * info.f_frsize >> 20
        def huge_mib():
            with open("/proc/self/smaps_rollup") as file:
                return int(file.read().split("ShmemPmdMapped:")[1].split()[0]) >> 10
        data = np.arange(17 << 17)
"""


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    library = tmp_path_factory.mktemp("preload") / "faults.so"
    source = Path(__file__).with_name("kernel_faults.c")
    subprocess.run(["gcc", "-shared", "-fPIC", source, "-o", library], check=True)
    preload = f"export LD_PRELOAD={library} &&"
    return lambda script, size=1024 * MIB: run_in_small_shm(PRELUDE + script, size, preload)


@pytest.fixture
def _granted():
    with mmap.mmap(-1, MIB) as probe:
        try:
            probe.madvise(25, 0, 0)  # MADV_COLLAPSE
        except OSError:
            pytest.xfail("this kernel cannot collapse pages")
    refused = "[deny]" in Path("/sys/kernel/mm/transparent_hugepage/shmem_enabled").read_text()
    if refused or HUGE_PAGE_BYTES != 2 * MIB:
        pytest.xfail("this kernel grants no huge pages of 2 MiB")


@pytest.mark.usefixtures("_granted")
def test_large_data_gets_huge_pages_and_a_small_cluster_none(run):
    script = """
        with dsm.Cluster(1) as cluster:
            cluster.default.put_many(dict.fromkeys(range(1000), bytes(1000)))
            assert huge_mib() == 0
            for fill, least in [
                (lambda: cluster.default.put("large", data), 14),
                (lambda: cluster.default.put_many(dict.fromkeys(range(6), bytes(3 << 20))), 14),
                (lambda: cluster.default.put_many(dict.fromkeys(range(10, 5000), bytes(4000))), 14),
                (lambda: (array := cluster.array("a", data.shape), array.fill(1)), 28),
            ]:
                before, result = huge_mib(), fill()
                assert huge_mib() - before >= least
    """
    assert run(script) == ""


@pytest.mark.usefixtures("_granted")
def test_shared_mapping_gets_huge_pages_and_retains_its_contents():
    with open(create_memfd("test"), "r+b", buffering=0) as file:
        file.write(b"first")
        file.truncate(5 * MIB)
        mapping = SharedMapping(file.fileno(), 5 * MIB)
    assert mapping.prefault(0, mapping.length)
    assert memoryview(mapping)[:6] == b"first\0"
    smaps = Path("/proc/self/smaps").read_text()
    assert re.search(rf"{mapping.address:x}-.*?ShmemPmdMapped: +(\d+)", smaps, re.S)[1] == "4096"
    with pytest.raises(dsm.UsageError, match="cannot prefault"):
        mapping.prefault(1, mapping.length)
    with pytest.raises(OSError, match="Bad file"):
        SharedMapping(-1, 5 * MIB)


@pytest.mark.parametrize(
    "fault", ["huge_pages_left=0", "huge_pages_left=3", "refuse_prefault=1", "refuse_holes=1"]
)
def test_refused_calls_change_no_result_and_a_full_store_raises(run, fault):
    knob, value = fault.split("=")
    script = f"""
        knob({knob!r}).value = {value}
        with dsm.Cluster(2) as cluster:
            cluster.array("a", data.shape, data.dtype).copy_from(data)
            values = [data[: len(data) >> number % 4] for number in range(30)]
            try:
                cluster.default.put_many(enumerate(values))
            except dsm.StoreFullError:
                print("full")
            assert used() > 200 - 36
            for number in cluster.default:
                assert np.array_equal(cluster.default.pop(number), values[number])
            cluster["again"] = data
            assert np.array_equal(cluster.array("a").snapshot(), data)
            assert cluster.check().clean
    """
    assert run(script, 200 * MIB) == "full\n"


@pytest.mark.parametrize("fault", ["refuse_holes=0", "huge_pages_left=9", "refuse_prefault=1"])
def test_threads_that_share_a_long_range_back_exactly_that_range(run, fault):
    knob, value = fault.split("=")
    script = f"""
        import tempfile
        from dsm_native._native.huge_pages import SharedMapping
        knob({knob!r}).value = {value}
        with tempfile.TemporaryFile(dir="/dev/shm", buffering=0) as file:
            file.truncate(90 << 20)
            os.pwrite(file.fileno(), b"kept", 50 << 20)
            mapping = SharedMapping(file.fileno(), 90 << 20)
            mapping.prefault(3 << 20, 70 << 20)
            assert memoryview(mapping)[50 << 20 :][:5] == b"kept\\0"
            print(used())
    """
    assert run(script) == ("0\n" if knob == "refuse_prefault" else "70\n")


def test_threads_of_a_long_range_leave_the_memory_limit_to_the_program(run):
    script = """
        def private_kib():
            with open("/proc/self/status") as file:
                return int(file.read().split("VmData:")[1].split()[0])
        dsm.zeros(1 << 20, "u1")
        before = private_kib()
        dsm.zeros(70 << 20, "u1")
        print(private_kib() - before)
    """
    assert int(run(script)) < 4096


def test_refusal_is_repeated_at_most_once_a_second(run):
    script = """
        import time
        knob("huge_pages_left").value = 0
        with dsm.Cluster(1) as cluster:
            started = time.monotonic()
            cluster.default.put_many(dict.fromkeys(range(15), bytes(4 << 20)))
            assert -knob("huge_pages_left").value <= 1 + time.monotonic() - started
    """
    assert run(script) == ""


def test_small_shm_stays_on_small_pages(run):
    script = """
        with dsm.Cluster(1) as cluster:
            cluster["large"] = data
            assert knob("huge_pages_left").value == 1 << 30
    """
    assert run(script, 64 * MIB) == ""


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mib", [9, 3])
def test_kill_after_each_memory_call_of_a_put_and_its_release(run, mib):
    """The last process to leave a lingering cluster releases its free memory at once."""
    script = f"""
        data = data[: {mib} << 17]
        with dsm.open("kills", linger=600) as cluster:
            cluster["viewed"] = cluster["kept"] = data[:9000]
            view = cluster.default.view("viewed")
            del cluster["viewed"]
        empty = used()
        for call in itertools.count(1):
            if (pid := os.fork()) == 0:
                with dsm.open("kills") as cluster:
                    knob("kill_after").value = call
                    cluster["large"] = data
                    del cluster["large"]
                os._exit(0)
            status = os.waitpid(pid, 0)[1]
            with dsm.open("kills") as cluster:
                assert np.array_equal(cluster["kept"], view) and "large" not in cluster
                cluster["large"] = data
                assert np.array_equal(cluster.default.pop("large"), data)
                assert cluster.check().clean
            assert used() <= empty + 4, (call, used(), empty)
            if status != signal.SIGKILL:
                break
        assert status == 0 and call > 5
        from dsm_native._tools.cli.service import stop
        stop("kills")
    """
    assert run(script) == ""
