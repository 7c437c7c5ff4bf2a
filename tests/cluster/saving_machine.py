"""Applies random events to a service, and compares its orders with a log outside the store.

It runs as root with a private /dev/shm (test_saving_machine.py).
"""

import contextlib
import os
import random
import subprocess
import sys
from pathlib import Path

import psutil
from processes import eventually
from units import Unit

USER = 54321
CLIENT = """
import sys, dsm_native as dsm
try:
    cluster = eval(sys.argv[1])
except (dsm.UsageError, dsm.ClusterNotFoundError):
    sys.exit(print(None))
print(list(cluster.default), flush=True)
for line in sys.stdin:
    cluster[int(line)] = bytes(5000)
    print(flush=True)
"""


class Machine:
    """`written` holds the orders that must be in memory, and `saved` those that must be on disk."""

    def __init__(self, seed):
        self.random, self.unit = random.Random(seed), Unit()
        self.disk = Path(os.environ["TMPDIR"], "disk")
        self.disk.mkdir()
        options = f"size=16m,uid={USER},mode=700"
        subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", self.disk], check=True)
        self.setting = ("data_dir", "restore=True, checkpoint_path")[seed % 2]
        self.linger = self.random.choice([0, 600])
        self.written, self.saved, self.clients, self.is_full = set(), set(), [], False
        self.start()
        self.close()

    def describe_open(self, name="shop", folder="state"):
        return (
            f"dsm.open({name!r}, stripes=16, linger={self.linger}, checkpoint_interval=600, "
            f"{self.setting}='{self.disk / folder}')"
        )

    def launch(self, call, user=USER):
        child = subprocess.Popen(
            [sys.executable, "-c", CLIENT, call], user=user, text=True, bufsize=1,
            env=os.environ | {"UNIT": self.unit.mark},
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip
        line = child.stdout.readline()
        assert line, child.stderr.read()
        return child, eval(line)

    def write(self, child, sign=1):
        number = sign * self.random.randrange(1, 1 << 60)
        child.stdin.write(f"{number}\n")
        assert child.stdout.readline()
        return number

    def start(self, call=None):
        child, orders = self.launch(call or self.describe_open())
        assert self.written <= set(orders), f"lost: {self.written - set(orders)}"
        assert min(orders, default=1) > 0, "it has the data of another cluster"
        self.written.add(self.write(child))
        self.clients.append(child)

    def pick_client(self):
        if not self.clients:
            self.start()
        self.random.shuffle(self.clients)
        self.written.add(self.write(self.clients[-1]))
        return self.clients[-1]

    def note_orderly_exit(self):
        if not self.is_full:
            self.saved = set(self.written)

    def join(self):
        self.pick_client()
        self.start(self.random.choice(["dsm.open('shop')", "dsm.attach('shop')"]))

    def close(self):
        self.pick_client()
        self.clients.pop().communicate()
        self.note_orderly_exit()

    def terminate(self):
        self.pick_client().terminate()
        self.clients.pop().wait()
        self.note_orderly_exit()

    def kill(self):
        self.pick_client().kill()
        self.clients.pop().wait()

    def kill_guards(self):
        for guard in self.unit.find("guard.py"):
            with contextlib.suppress(psutil.Error):
                guard.kill()

    def stop_unit(self):
        self.pick_client()
        self.unit.terminate()
        eventually(lambda: not self.unit.find(), "the unit stops")
        self.clients.clear()
        self.note_orderly_exit()

    def reboot(self):
        self.unit.kill()
        self.clients.clear()
        for file in Path("/dev/shm").iterdir():
            file.unlink()
        self.written = set(self.saved)

    def stop_container(self):
        self.terminate()
        self.reboot()

    def fill_or_free_disk(self):
        self.is_full = not self.is_full
        with contextlib.suppress(OSError):
            (self.disk / "filler").write_bytes(bytes(self.is_full << 24))

    def run_script_with_other_directory(self):
        self.pick_client()
        self.launch(self.describe_open(folder="shell"))[0].communicate()

    def run_script_as_root(self):
        self.launch(self.describe_open(), user=0)[0].communicate()

    def run_other_cluster(self):
        child, orders = self.launch(self.describe_open("blog"))
        if self.setting == "data_dir":
            self.write(child, -1)
        else:
            assert orders is None, "the directory belongs to the service"
        child.communicate()

    EVENTS = (
        start, join, close, terminate, kill, kill_guards, stop_unit, reboot, stop_container,
        fill_or_free_disk, run_script_with_other_directory, run_script_as_root, run_other_cluster,
    )  # fmt: skip


def run_machine(seed, rounds):
    """Apply each event `rounds` times in random order."""
    machine = Machine(seed)
    events = machine.random.sample(Machine.EVENTS * rounds, len(Machine.EVENTS) * rounds)
    events += [Machine.start, Machine.reboot, Machine.start]
    try:
        for count, event in enumerate(events, 1):
            done = [one.__name__ for one in events[:count]]
            event(machine)
    except BaseException as error:
        error.add_note(f"seed {seed}: {done}")
        raise
    finally:
        machine.unit.kill()
