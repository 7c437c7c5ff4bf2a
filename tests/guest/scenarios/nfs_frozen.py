"""The checks of nfs_frozen.sh: nfs_frozen.py MOUNTS lock|nolock|failing [CHECK...]."""

import errno
import fcntl
import multiprocessing
import os
import pickle
import signal
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

import dsm_native as dsm

mounts, locks = Path(sys.argv[1]), sys.argv[2]
SERVER_CACHE_S = 5  # for which the server keeps a removed file open


def create_table(factor=1):
    return {number: b"%4000d" % (number * factor) for number in range(300)}


def check_table(table, factor=1):
    assert sum(map(int, table.values())) == 44_850 * factor


def start(function, *arguments):
    (process := multiprocessing.Process(target=function, args=arguments)).start()
    return process


def finish(*processes):
    for process in processes:
        process.join()
    statuses = [process.exitcode for process in processes]
    assert not any(statuses), statuses


def list_work(folder):
    work = Path("/srv/nfs", folder.name, ".frozen-work")
    return sorted(it.suffix for it in work.iterdir() if it.suffix)


def check_twelve_starters(one, two):
    builds, barrier = multiprocessing.Value("i"), multiprocessing.Barrier(12)

    def build(factor):
        with builds.get_lock():
            builds.value += 1
        time.sleep(3)
        return create_table(factor)

    def job(folder, factor):
        barrier.wait()
        table = dsm.open_frozen(folder / "t", build=partial(build, factor), version=str(factor))
        barrier.wait()
        time.sleep(SERVER_CACHE_S)
        check_table(table, factor)

    for factor in 1, 2:
        builds.value = 0
        finish(*[start(job, folder, factor) for folder in (one, two) * 6])
        assert builds.value == 1 or (builds.value == 2 and locks != "lock"), builds.value


def check_killed_builder(one, two):
    is_building = multiprocessing.Event()

    def hang():
        is_building.set()
        signal.pause()

    def open_table(folder, build):
        check_table(dsm.open_frozen(folder / "t", build=build))

    builder = start(open_table, one, hang)
    is_building.wait()
    waiter = start(open_table, one, create_table)
    builder.kill()
    builder.join()
    finish(waiter, start(open_table, two, create_table))
    # Without locks, both hosts may publish a file.
    assert list_work(one) in ([], [".retired"] * (locks != "lock")), list_work(one)


def check_build_under_a_reader(one, two):
    def build(factor):
        dsm.open_frozen(two / "t", build=partial(create_table, factor), version=str(factor))

    def read():
        table = dsm.open_frozen(one / "t")
        barrier.wait()
        barrier.wait()
        time.sleep(SERVER_CACHE_S)
        check_table(table)

    barrier = multiprocessing.Barrier(2)
    finish(start(build, 1))
    reader = start(read)
    barrier.wait()
    for factor in (2, 3) if locks == "lock" else (2,):
        finish(start(build, factor))
    barrier.wait()
    finish(reader)
    assert list_work(one) == [".retired"], list_work(one)
    finish(start(build, 4))
    assert list_work(one) == [".retired"] * (locks != "lock"), list_work(one)


def check_changes_of_another_host(one, two):
    def read(source):
        def build():
            return sorted(it.read_text() for it in one.glob("data/*"))

        return list(dsm.open_frozen(one / f"{source.name}.frozen", build=build, sources=source))

    (two / "data").mkdir()
    for text in "abc":
        (two / "data/rows").write_text(text)
        assert read(one / "data/rows") == read(one / "data") == [text]
        (two / "new").write_text(text * 2)
        os.replace(two / "new", two / "data/rows")
        assert read(one / "data/rows") == read(one / "data") == [text * 2]
        assert not (one / "saved").exists() or text != "a"
        dsm.save_frozen(two / "saved", [text])
        assert dsm.open_frozen(one / "saved") == [text]
        view = dsm.open_frozen(two / "saved", by_path=True)
        assert pickle.loads(pickle.dumps(view).replace(b"/two/", b"/one/")) == [text]


def count_requests(folder):
    mount = Path("/proc/self/mountstats").read_text().partition(f" on {folder.parent} ")[2]
    rows = mount.partition("per-op statistics")[2].partition("\ndevice")[0].split("\n")
    return sum(int(row.split()[1]) for row in rows if ":" in row)


def check_edits_in_a_large_directory(one, two):
    def count_builds():
        dsm.open_frozen(one / "t", build=lambda: [builds.append(1)], sources=one / "data")
        return len(builds)

    builds, names = [], [f"{number:04}-{'x' * 80}" for number in range(700)]
    (data := Path("/srv/nfs", one.name, "data")).mkdir()
    for name in names:
        (data / name).write_text("a")
    assert count_builds() == 1
    listed = os.listdir(one / "data")
    for expected, name in enumerate([listed[0], listed[400], listed[-1]], 2):
        before = count_requests(one)
        assert count_builds() == expected - 1
        assert count_requests(one) - before < len(names) / 5, count_requests(one) - before
        (two / "data" / name).write_text("b")
        assert count_builds() == expected


def check_save_under_a_reader(one, two):
    def save(folder):
        barrier.wait()
        for name in "abcabc":
            dsm.save_frozen(folder / name, [name])

    barrier = multiprocessing.Barrier(4)
    finish(*[start(save, folder) for folder in (one, two) * 2])
    assert [dsm.open_frozen(two / name)[0] for name in "abc"] == ["a", "b", "c"]
    finish(start(dsm.save_frozen, two / "t", create_table()))
    table = dsm.open_frozen(one / "t")
    finish(start(dsm.save_frozen, two / "t", create_table(2)))
    time.sleep(SERVER_CACHE_S)
    check_table(table)


def check_page_cache(one, two):
    def count_read_bytes():
        mount = Path("/proc/self/mountstats").read_text().partition(f" on {one.parent} ")[2]
        return int(mount.partition("bytes:")[2].split()[4])

    dsm.save_frozen(two / "t", create_table())
    check_table(table := dsm.open_frozen(one / "t"))
    before = count_read_bytes()
    check_table(dsm.open_frozen(one / "t"))
    check_table(table)
    assert before > 1_000_000 > 10 * (count_read_bytes() - before)


def check_own_outputs(one, two):
    builds, tables = [], []
    for text in "aabbb":
        if not (one / "rows").exists() or (one / "rows").read_text() != text:
            (one / "rows").write_text(text)
        tables.append(dsm.open_frozen(one / "t", build=lambda: [builds.append(1)], sources=one))
    assert len(builds) == 2


def refuse_lock(*_arguments):
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))


if locks == "failing":
    fcntl.fcntl = fcntl.flock = refuse_lock
dsm.save_frozen(Path(tempfile.mkdtemp(), "imports"), create_table())
CHECKS = "twelve_starters killed_builder build_under_a_reader changes_of_another_host page_cache"
CHECKS += " own_outputs save_under_a_reader edits_in_a_large_directory"
for name in sys.argv[3:] or CHECKS.split():
    project = os.path.basename(tempfile.mkdtemp(dir=mounts / "one"))
    globals()[f"check_{name}"](mounts / "one" / project, mounts / "two" / project)
    print("ok:", name.replace("_", " "), flush=True)
