"""The functions of test_bundles.py, in a module that a new node imports quickly."""

import os
import signal
import time
from dataclasses import dataclass

TIMEOUT_S = 90
COUNT, VICTIM = 3000, 2000  # the victim follows enough quick items to be inside a large bundle


def note(log, number):
    descriptor = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, b"%d " % number)
    os.close(descriptor)


def die_once(log):
    try:
        os.mkdir(f"{log}.killed")
    except FileExistsError:
        return
    os.kill(os.getpid(), signal.SIGKILL)


def wait_for(is_reached):
    deadline = time.monotonic() + TIMEOUT_S
    while not is_reached():
        assert time.monotonic() < deadline
        time.sleep(0.002)


class Fatal:
    """A number that kills its worker once, when it is unpickled, pickled or released there."""

    def __init__(self, number, log, step, caller):
        self.number, self.log, self.step, self.caller = number, log, step, caller

    def reach(self, step):
        if step == self.step and os.getpid() != self.caller:
            die_once(self.log)

    def __getstate__(self):
        self.reach("pickling the result")
        return vars(self)

    def __setstate__(self, state):
        vars(self).update(state)
        self.reach("unpickling the item")

    def __del__(self):
        self.reach("after the reply")


def echo(log, item):
    note(log, getattr(item, "number", item))
    if isinstance(item, Fatal):
        item.reach("in the function")
    return item


def hang_or_die(number):
    if number == VICTIM:
        time.sleep(TIMEOUT_S)
    if number == VICTIM + 5:
        os.kill(os.getpid(), signal.SIGKILL)
    return 1 // (number - 7)


def meet(folder, item):
    """Return at once, except for three consecutive items, which wait for each other."""
    if item is not None and VICTIM <= item[0] < VICTIM + 3:
        open(f"{folder}/{item[0]}", "w").close()
        wait_for(lambda: len(os.listdir(folder)) == 3)
    return item


def fail_at(log, bad, number):
    note(log, number)
    if number in bad:
        raise LookupError(number)
    return number


@dataclass
class Box:
    content: list


def mutate_box(box):
    box.content.append(None)
    return box
