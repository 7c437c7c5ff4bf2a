"""A cluster that root has created keeps working after its processes drop their privileges."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from processes import ROOT, environment

PRELUDE = """
import contextlib, os, subprocess, sys, time, traceback, numpy, dsm_native as dsm
USER, STRANGER = 54321, 54322

def drop(user=USER):
    os.setgroups([])
    os.setgid(user)
    os.setuid(user)

def in_child(work):
    if (pid := os.fork()) == 0:
        try:
            work()
            os._exit(0)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0

def files():
    found = set()
    for entry in os.scandir("/dev/shm"):
        with contextlib.suppress(FileNotFoundError):  # removed since the listing
            found.add((entry.stat().st_uid, entry.stat().st_mode & 0o777))
    return found

def task_directories():
    return [name for name in os.listdir(os.environ["TMPDIR"]) if name.startswith("dsm-task-data-")]

def finds(user):
    command = [sys.executable, "-m", "dsm_native", "stat", "shop"]
    return subprocess.run(command, user=user, group=user, capture_output=True).returncode == 0

def fill(cluster, name, value):
    with cluster.array(name, (4,), "int64").writing() as numbers:
        numbers[:] = value

def first_of(cluster, name):
    with cluster.array(name).reading() as numbers:
        return int(numbers[0])

def use(cluster):
    assert first_of(cluster, "early") == 7
    with cluster.array("late", (4,), "int64").notifier() as changed:
        fill(cluster, "late", 8)
        changed.acquire(0)
    with cluster.lock("jobs"):
        cluster["large"] = bytes(1 << 20)
    assert cluster.submit(os.getuid).result() == USER
    assert cluster.submit(len, numpy.ones(1 << 17)).result() == 1 << 17
    with dsm.attach("shop") as again:
        assert len(again["large"]) == 1 << 20
"""


def expose(paths):
    """Return shell commands that let any user reach the paths, in a private mount namespace."""
    closed = {}
    for path in map(Path.resolve, map(Path, paths)):
        for child in [*reversed(path.parents), path][2:]:
            if not child.parent.stat().st_mode & 0o001:
                closed.setdefault(child.parent, set()).add(child.name)
    commands = []
    for folder, names in sorted(closed.items()):
        commands += [f"cd {shlex.quote(str(folder))}", 'mount -t tmpfs tmpfs "$PWD"']
        for name in map(shlex.quote, names):
            commands += [f'mkdir "$PWD"/{name}', f'mount -c --rbind {name} "$PWD"/{name}']
    return commands


def run_as_root(source):
    """Run a script with its own /dev/shm, and with a /proc that hides other users' processes."""
    setup = ["mount -t tmpfs tmpfs /dev/shm", "mount -t proc -o hidepid=2 proc /proc"]
    setup += [*expose([sys.base_prefix, sys.prefix, ROOT]), "cd /"]
    shell = ["unshare", "-m", "sh", "-ec"]
    probe = ";".join([*setup, "chown 54321 /dev/shm"])
    if os.geteuid() or subprocess.run([*shell, probe], capture_output=True).returncode:
        pytest.skip("needs root and a mount namespace")
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # any user can reach /tmp
        os.chmod(folder, 0o1777)
        result = subprocess.run(
            [*shell, ";".join([*setup, 'exec "$@"']), "sh", sys.executable, "-c", PRELUDE + source],
            env={**environment(), "TMPDIR": folder},
            capture_output=True, text=True, timeout=120, check=False,
        )  # fmt: skip
    assert (result.returncode, result.stderr) == (0, ""), result.stderr


@pytest.mark.parametrize(
    ("before", "after"),
    [("drop()", "pass"), ("pass", "drop()"), ("os.seteuid(USER)", "pass")],
    ids=["before", "after", "effective"],
)
def test_another_program_uses_a_manager_whose_creator_has_changed_its_user(before, after):
    run_as_root(f"""
import pickle, dsm_native.mp as mp
{before}
with mp.Manager() as manager:
    items = manager.list()
    {after}
    items.append(bytes(1 << 20))
    manager._cluster.stats()  # returns once the files belong to the new user
    source = "import pickle, sys; pickle.load(sys.stdin.buffer).append(2)"
    subprocess.run([sys.executable, "-c", source], input=pickle.dumps(items), check=True)
    assert items[1] == 2
""")


@pytest.mark.parametrize(
    "options",
    [
        "--bounding-set=-all,+dac_override",
        "--reuid={USER} --regid={STRANGER} --clear-groups",
    ],
    ids=["fewer capabilities", "another group"],
)
def test_program_that_proc_denies_access_uses_a_manager(options):
    run_as_root(f"""
import pickle, dsm_native.mp as mp
options = f"{options}".split()
source = "import pickle, sys; pickle.load(sys.stdin.buffer).append(2)"
user = subprocess.Popen(["setpriv", *options, sys.executable, "-c", source], stdin=subprocess.PIPE)
if len(options) > 1:
    drop()
with mp.Manager() as manager:
    items = manager.list([1])
    user.communicate(pickle.dumps(items))
    assert items[:] == [1, 2]
""")


def test_guard_sends_the_data_of_a_manager_only_to_its_user():
    run_as_root("""
import socket, dsm_native.mp as mp
def request(user):
    drop(user)
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(address)
        assert len(socket.recv_fds(connection, 1, 1)[1]) == (user == 0)
with mp.Manager() as manager:
    control = os.stat("/dev/shm/" + manager._cluster.segments()[0])
    address = f"\\0dsm_native.store{control.st_ino ^ control.st_dev << 40:x}"
    in_child(lambda: request(STRANGER))
    in_child(lambda: request(0))
""")


def test_tasks_of_a_dropped_worker_use_a_nearly_full_shared_memory():
    run_as_root("""
subprocess.run(["mount", "-o", "remount,size=56m", "/dev/shm"], check=True)
drop()
with dsm.open("shop", stripes=16, replication_factor=1) as cluster, open("/dev/shm/x", "w") as file:
    free = os.statvfs("/dev/shm").f_bavail * 4096
    os.posix_fallocate(file.fileno(), 0, free - (12 << 20))
    assert cluster.submit(len, numpy.ones(1 << 17)).result() == 1 << 17
    assert cluster.submit(numpy.negative, numpy.ones(1 << 21)).result().sum() == -1 << 21
    assert len(task_directories()) == 1
assert not task_directories()
""")


def test_a_worker_that_exits_without_closing_removes_its_temporary_file():
    run_as_root("""
cluster = dsm.open("shop", nodes=1, stripes=16)
if not (pid := os.fork()):
    drop()
    assert cluster.submit(abs, -1).result() == 1
    assert len(task_directories()) == 1
    sys.exit()
assert os.waitpid(pid, 0)[1] == 0
assert not task_directories()
""")


def test_the_temporary_file_of_a_killed_worker_is_removed_and_a_live_one_stays():
    run_as_root("""
from dsm_native._tasks.scheduling.spill import SpillFile
drop()
live = SpillFile.create()
offset = live.write([b"kept"])
in_child(live.close)
in_child(lambda: (SpillFile.create(), os._exit(0)))
assert len(task_directories()) == 2
SpillFile.create().close()
assert len(task_directories()) == 1
assert SpillFile(*live.address).read(offset) == b"kept"
live.close()
assert not task_directories()
""")


def test_root_submits_to_nodes_that_have_changed_their_user():
    """Such nodes cannot open root's temporary file, so root must not prefer it."""
    run_as_root("""
subprocess.run(["mount", "-o", "remount,size=56m", "/dev/shm"], check=True)
with dsm.Cluster(1, name="shop", stripes=16) as cluster, open("/dev/shm/x", "w") as file:
    in_child(lambda: (drop(), cluster.array("first", (4,), "int64")))
    while os.stat(f"/proc/{cluster.nodes[0].pid}").st_uid != USER:
        time.sleep(0.01)
    free = os.statvfs("/dev/shm").f_bavail * 4096
    os.posix_fallocate(file.fileno(), 0, free - (12 << 20))
    assert cluster.submit(len, numpy.ones(1 << 17)).result() == 1 << 17
""")


def test_a_worker_of_a_root_server_drops_before_its_first_use():
    run_as_root("""
with dsm.open("shop", stripes=16, replication_factor=1) as cluster:
    in_child(lambda: fill(cluster, "early", 7))
    in_child(drop)  # a child that does not use the cluster gets nothing
    assert files() == {(0, 0o600)}
    in_child(lambda: (drop(), use(cluster)))
    assert first_of(cluster, "late") == 8
    cluster.array("of root", (4,), "int64")
    assert files() == {(USER, 0o600)}
    assert (finds(USER), finds(STRANGER)) == (True, False)
    assert cluster.failures() == []
assert not files()
""")


def test_the_only_client_drops_after_its_first_use():
    run_as_root("""
with dsm.open("shop", stripes=16, replication_factor=1) as cluster:
    fill(cluster, "early", 7)
    drop()
    fill(cluster, "late", 8)  # only the guard is still root
    assert files() == {(USER, 0o600)}
assert not files()
""")


def test_the_owner_drops_and_its_nodes_follow():
    run_as_root("""
with dsm.Cluster(2, name="shop", stripes=16, faults=True) as cluster:
    fill(cluster, "early", 7)
    drop()
    cluster.array("late", (4,), "int64")
    while not all(os.path.exists(f"/proc/{node.pid}") for node in cluster.nodes):
        time.sleep(0.01)  # hidden until it has switched
    use(cluster)
    cluster.add_node()
    votes = cluster.region("votes", protocol="raft")
    votes["yes"] = 1
    cluster.faults.kill(0)
    votes["yes"] = 2
    assert files() == {(USER, 0o600)}
assert not files()
""")


def test_a_root_owner_restarts_nodes_for_the_releases_of_its_workers():
    run_as_root("""
def deploy(cluster, release):
    drop()
    os.environ["RELEASE"] = release
    sys.path.insert(0, f"/dev/shm/{release}")
    import shop
    assert cluster.submit(shop.report).result() == (release, USER)
    return cluster.submit(os.getenv, "RELEASE").result()

def expect(found, wanted):
    assert found == wanted, found

for release in "123":
    os.mkdir(f"/dev/shm/{release}")
    with open(f"/dev/shm/{release}/shop.py", "w") as file:
        file.write(f"import os\\ndef report(): return {release!r}, os.getuid()")
with dsm.Cluster(1, name="shop", stripes=16) as cluster:
    in_child(lambda: (drop(), cluster.array("first", (4,), "int64")))
    while os.stat(f"/proc/{cluster.nodes[0].pid}").st_uid != USER:
        time.sleep(0.01)
    for release in "123":
        in_child(lambda: expect(deploy(cluster, release), release))
    assert not [file for file in os.listdir("/dev/shm") if file.endswith("-next")]
""")


def test_residents_and_the_guard_drop_root_and_can_still_print_and_save():
    run_as_root("""
import psutil
saved = os.environ["TMPDIR"] + "/saved"
cluster = dsm.open("shop", 2, data_dir=saved, checkpoint_interval=999)
actor = cluster.actor(lambda: os.getresuid, name="model", restart=True)
job = cluster.executor(detach=True).submit(time.sleep, 999)

def work():
    output, stream = os.pipe()
    os.dup2(stream, 1)
    drop()
    assert actor().result() == (USER,) * 3
    cluster.submit(print, "hello").result()
    assert os.read(output, 99) == b"hello\\n"

def list_users():
    found = [one.info for one in psutil.process_iter(["environ", "uids"]) if one.pid != os.getpid()]
    own = os.environ["TMPDIR"]
    return {one["uids"].real for one in found if (one["environ"] or {}).get("TMPDIR") == own}

in_child(work)
while list_users() != {USER}:
    time.sleep(0.05)
os.kill(cluster.stats()["actors"][0]["pid"], 9)
assert actor().result() == (USER,) * 3
in_child(lambda: (drop(), cluster.checkpoint(saved + "/shop")))
job.interrupt()
subprocess.run([sys.executable, "-m", "dsm_native", "stop", "shop"], check=True)
""")


def test_a_user_who_cannot_read_the_package_attaches_after_root_has_imported_it():
    run_as_root("""
closed = os.path.join(os.environ["TMPDIR"], "closed")
os.mkdir(closed, 0o700)
os.symlink(os.path.dirname(dsm.__path__[0]), f"{closed}/site")
worker = f'''
import os, sys
sys.path.insert(0, "{closed}/site")
import dsm_native as dsm
assert dsm.__path__[0].startswith("{closed}")
os.setuid({USER})
with dsm.attach("shop") as cluster:
    cluster["user"] = os.getuid()
'''
with dsm.open("shop", nodes=1, stripes=16) as cluster:
    for entry in os.scandir("/dev/shm"):
        os.chown(entry, USER, USER)
    subprocess.run([sys.executable, "-c", worker], check=True)
    assert cluster["user"] == USER
""")
