"""How a run has ended does not decide what the next one finds. Only unsaved data outlives it."""

from __future__ import annotations

import collections
import contextlib
import signal
from types import SimpleNamespace

import pytest
from processes import await_removal, expect_line, run, segments_of, started
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native._cluster import expiry
from dsm_native._native.lifetime import header
from dsm_native._store.checkpoints.visits import attach_reader
from dsm_native.cli import main

PROGRAM = """
import os, pathlib, signal, sys, time, dsm_native as dsm
name, folder = sys.argv[1:]
def save(key, value):
    pathlib.Path(folder, key).write_text(value)
def open_cache(cluster):
    return cluster.cache("c", load=str, save=save, write="back", flush_delay=999)
"""
WAIT = "print('ready', flush=True); time.sleep(600)"
KILL = "os.kill(os.getpid(), 9)"


@pytest.fixture
def execute(name, tmp_path):
    return lambda source: run(PROGRAM + source, name, str(tmp_path))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
@pytest.mark.parametrize(
    "setting", ["", "nodes=1", "checkpoint_path=folder, checkpoint_interval=99"]
)
def test_rerun_after_a_signal_starts_empty(name, tmp_path, number, setting):
    source = f"dsm.open(name, stripes=16, {setting})['visits'] = 400; {WAIT}"
    with started(PROGRAM + source, name, str(tmp_path)) as first:
        expect_line(first, "ready")
        first.send_signal(number)
        first.wait()
    with dsm.open(name) as cluster:
        assert not cluster.default
    if "checkpoint" in setting:
        with dsm.SavedCheckpoint(tmp_path) as saved:
            assert saved.find("default", "visits").value == 400


@pytest.mark.parametrize("setting", ["linger=600", "data_dir=folder"])
def test_killed_service_loses_nothing(name, execute, setting):
    for count in "1", "2", "3":
        source = f"print(dsm.open(name, stripes=16, {setting}).default.add('runs'), flush=True)"
        assert execute(f"{source}; {KILL}").stdout.strip() == count
    main(["stop", name])


@pytest.mark.parametrize("linger", [600, None])
def test_only_stop_deletes_a_cluster_that_was_asked_to_stay(name, linger):
    with dsm.open(name, stripes=16, linger=linger) as cluster:
        cluster["kept"] = 1
    assert not [segment for segment in dsm.clean() if name in segment]
    with pytest.raises(dsm.ClusterExistsError, match=f"dsm stop {name}"):
        dsm.Cluster(1, name=name)
    with dsm.attach(name) as cluster:
        assert cluster["kept"] == 1
    assert main(["stop", name]) == 0


@pytest.mark.parametrize(
    "creation", ["open(name, stripes=16)", "Cluster(1, name=name, stripes=16)"]
)
def test_unsaved_values_hold_the_cluster_until_they_are_saved(
    unit, name, tmp_path, execute, creation
):
    source = f"cluster = dsm.{creation}; open_cache(cluster)['row'] = 'value'; {WAIT}"
    unit.start("-c", PROGRAM + source, name, str(tmp_path))
    unit.expect("ready")
    unit.kill()
    dsm.clean()
    assert segments_of(name)
    assert execute("open_cache(dsm.open(name))").returncode == 0
    assert (tmp_path / "row").read_text() == "value"


def test_stop_refuses_to_discard_unsaved_values(name, execute, monkeypatch):
    monkeypatch.setattr("dsm_native._store.cache.draining.ANSWER_S", 0)
    execute(f"open_cache(dsm.open(name, stripes=16))['row'] = 'value'; {KILL}")
    assert main(["stop", name]) == 1
    assert main(["stop", name, "--no-checkpoint"]) == 0


@pytest.mark.parametrize(
    ("ending", "status"), [("os._exit(0)", 0), ("os.kill(os.getpid(), 15); time.sleep(60)", -15)]
)
def test_abrupt_exit_flushes_the_cache(tmp_path, execute, ending, status):
    done = execute(f"open_cache(dsm.open(name, stripes=16))['row'] = 'value'; {ending}")
    assert (done.returncode, done.stderr) == (status, "")
    assert (tmp_path / "row").read_text() == "value"


def test_sigterm_during_the_close_still_flushes_the_cache(tmp_path, execute):
    done = execute("""
def save(key, value, write=save, calls=[]):
    calls.append(key)
    if len(calls) == 1:  # as when a pool terminates a worker that has just begun to exit
        os.kill(os.getpid(), 15)
        time.sleep(0.1)
    write(key, value)
with dsm.open(name, stripes=16) as cluster:
    open_cache(cluster)['row'] = 'value'
time.sleep(60)
""")
    assert (done.returncode, (tmp_path / "row").read_text()) == (-15, "value")


def test_sigterm_during_a_flush_lets_it_finish_and_nothing_else(tmp_path, execute):
    done = execute("""
from dsm_native._cluster import sigterm
sigterm.SUSPEND_S = 600
write = save
def save(key, value):
    signal.raise_signal(signal.SIGTERM)
    write(key, value)
cache = open_cache(dsm.open(name))
cache["row"] = "value"
cache.flush()
print("continued", flush=True)
""")
    assert (done.returncode, done.stdout, done.stderr) == (-signal.SIGTERM, "", "")
    assert (tmp_path / "row").read_text() == "value"


def test_sigterm_of_a_forked_child_flushes_the_inherited_cache(execute):
    done = execute("""
cache = open_cache(dsm.open(name))
if not (child := os.fork()):
    cache["row"] = "value"
    signal.raise_signal(signal.SIGTERM)
    time.sleep(600)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), os.listdir(folder))
""")
    assert (done.stdout, done.stderr) == ("-15 ['row']\n", "")


def test_sigterm_of_a_forked_child_leaves_the_checkpoint_to_its_parent(execute):
    done = execute("""
cluster = dsm.open(name, data_dir=folder)
cache = open_cache(cluster)
if not (child := os.fork()):
    type(cluster)._save_scheduled = lambda *_, **__: print("checkpoint", flush=True)
    cache["row"] = "value"
    signal.raise_signal(signal.SIGTERM)
    time.sleep(600)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
""")
    assert (done.stdout, done.stderr) == ("-15\n", "")


@pytest.mark.parametrize("call", ["submit(write)", "actor(Writer, restart=True).write()"])
def test_sigterm_of_a_worker_flushes_the_cache(tmp_path, execute, call):
    done = execute(f"""
def write(*_):
    open_cache(dsm.current())['row'] = 'value'
    return os.getpid()
class Writer:
    write = write
os.kill(dsm.open(name, nodes=1, stripes=16).{call}.result(), 15)
while not os.path.exists(f'{{folder}}/row'):
    time.sleep(0.01)
""")
    assert (done.returncode, (tmp_path / "row").read_text()) == (0, "value")


def test_values_for_the_dict_of_a_killed_process_hold_no_cluster(name, execute):
    cache = "dsm.open(name, stripes=16).cache('c', store={}, write='back', flush_delay=999)"
    execute(f"{cache}['row'] = 'value'; {KILL}")
    await_removal(name)


FAILING = {
    "cache": "cluster = dsm.open(name, stripes=16); open_cache(cluster)['away/row'] = 'value'",
    "owner": "cluster = dsm.Cluster(1, name=name); open_cache(cluster)['away/row'] = 'value'",
    "checkpoint": "cluster = dsm.open(name, stripes=16, data_dir=folder); cluster['row'] = 1\n"
    "    os.rename(f'{folder}/{name}', f'{folder}/old'); save(name, '')",
}
FORKED = "import multiprocessing as mp; (child := mp.get_context('fork').Process(target=work))"


@pytest.mark.sampled(8)
@pytest.mark.parametrize("kind", FAILING)
@pytest.mark.parametrize(
    ("ending", "status"),
    [
        ("work()", 1),
        ("work(); sys.exit(3)", None),
        ("work(); os._exit(0)", 1),
        (f"{FORKED}.start(); child.join(); sys.exit(child.exitcode)", 1),
        ("try: work().close()\nexcept dsm.DSMError as error: sys.exit(f'{error}; caught')", 1),
    ],
)
def test_failed_last_save_is_an_error(name, execute, kind, ending, status):
    done = execute(
        f"def work():\n    global cluster\n    {FAILING[kind]}\n    return cluster\n{ending}"
    )
    assert done.returncode == status if status else done.returncode
    assert f"dsm stop {name} --no-checkpoint" in done.stderr
    assert ("; caught" in done.stderr) == ("close" in ending)
    assert main(["stop", name, "--no-checkpoint"]) == 0


SUBMIT = """
from concurrent.futures import wait
future = dsm.open(name, nodes=1, stripes=16).executor(detach=True, result_ttl={}).submit(abs, -7)
wait([future])
print(future.id)
"""


def test_unread_result_holds_the_cluster_until_it_is_read(name, execute):
    task_id = execute(SUBMIT.format(600)).stdout.strip()
    dsm.open(name).close()
    with dsm.open(name) as cluster:
        assert cluster.task(task_id).result() == 7
    await_removal(name)


def test_unread_result_holds_the_cluster_only_until_it_expires(name, execute):
    assert execute(SUBMIT.format(1)).returncode == 0
    await_removal(name)


def test_main_program_without_unsaved_data_has_no_function_replaced(execute):
    listing = "[os._exit, signal.getsignal(15), sys.modules['_signal'].signal]"
    done = execute(f"before = {listing}; dsm.open(name)['k'] = 1; sys.exit(before != {listing})")
    assert done.returncode == 0


def test_checkpoint_without_data_dir_holds_counters_and_queues(nodeless, tmp_path):
    nodeless.counter("numbers").add(5)
    nodeless.queue("orders").put("tea")
    nodeless.checkpoint(tmp_path)
    with dsm.restore(tmp_path, nodes=1) as cluster:
        assert (cluster.counter("numbers").get(), cluster.queue("orders").get()) == (5, "tea")


def open_object(cluster, kind, setting):
    if kind == "semaphore":
        return cluster.semaphore("jobs", 2, bounded=setting)
    if kind == "actor's arguments":
        return cluster.actor(collections.Counter, [[setting]], name="jobs")
    if kind == "actor's class":
        return cluster.actor(collections.UserList if setting else collections.Counter, name="jobs")
    if kind == "region":
        return cluster.region("jobs", allow_pickle=setting)
    return cluster.array("jobs", 2 + setting)


@pytest.fixture
def is_renewed(name, monkeypatch):
    """Return whether an opener gets a new cluster once a given time has come."""

    def check(ends):
        with monkeypatch.context() as patch:
            patch.setattr(expiry, "time", SimpleNamespace(monotonic=lambda: ends))
            with dsm.open(name, stripes=16) as cluster:
                return "old" not in cluster

    yield check
    main(["stop", name])


def leave_lingering(name, kind="semaphore", **settings):
    """Return the end time of a new cluster."""
    with dsm.open(name, stripes=16, linger=600, **settings) as cluster:
        open_object(cluster, kind, False)
        cluster["old"] = 1
    with contextlib.closing(attach_reader(name)) as handle:
        return header.read_seconds(handle.descriptor, "ends") + 0.001


@pytest.mark.parametrize(
    "kind", ["semaphore", "region", "array", "actor's arguments", "actor's class"]
)
def test_refused_starts_do_not_extend_the_linger(name, is_renewed, kind):
    ends = leave_lingering(name, kind)
    for _ in range(3):
        with pytest.raises(dsm.UsageError, match="another name"), dsm.open(name) as cluster:
            open_object(cluster, kind, True)
    assert is_renewed(ends)


@pytest.mark.parametrize(
    ("ending", "has_failed"),
    [("raise", True), ("sys.exit(3)", True), ("pass", False), (KILL, False)],
)
def test_only_a_failed_exit_after_a_refusal_spares_the_linger(
    name, execute, is_renewed, ending, has_failed
):
    ends = leave_lingering(name)
    execute(f"try: dsm.open(name).semaphore('jobs', bounded=True)\nexcept ValueError: {ending}")
    assert is_renewed(ends) == has_failed


@pytest.mark.parametrize("when", ["before", "meanwhile", "after"])
@pytest.mark.parametrize("call", ["attach(sys.argv[1])", "open(sys.argv[1])"])
def test_accepted_client_extends_the_linger_beside_a_refused_one(name, is_renewed, when, call):
    def visit_if(moment):
        if when == moment:
            run(f"import dsm_native as dsm, sys; dsm.{call}", name)

    ends = leave_lingering(name)
    visit_if("before")
    with contextlib.suppress(dsm.UsageError), dsm.open(name) as cluster:
        visit_if("meanwhile")
        open_object(cluster, "semaphore", True)
    visit_if("after")
    assert not is_renewed(ends)


def test_worker_may_start_before_a_refused_one_has_exited(name, is_renewed):
    ends = leave_lingering(name)
    with dsm.open(name) as cluster, pytest.raises(dsm.UsageError):
        open_object(cluster, "semaphore", True)
    with pytest.raises(dsm.UsageError), dsm.open(name) as cluster:
        open_object(cluster, "semaphore", True)
    assert is_renewed(ends)


def test_refused_service_starts_from_its_directory_after_the_linger(name, tmp_path, monkeypatch):
    ends = leave_lingering(name, data_dir=tmp_path)
    with pytest.raises(dsm.UsageError), dsm.open(name, data_dir=tmp_path) as cluster:
        open_object(cluster, "semaphore", True)
    monkeypatch.setattr(expiry, "time", SimpleNamespace(monotonic=lambda: ends))
    with dsm.open(name, data_dir=tmp_path) as cluster:
        open_object(cluster, "semaphore", True)
        assert cluster["old"] == 1
