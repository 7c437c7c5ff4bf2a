"""The functions that test_share.py runs. Workers import them without importing pytest."""

import multiprocessing
import os
import signal
import time

import dsm_native as dsm


def add(array, number=1):
    array[...] += number


def add_to_buffer(buffer):
    memoryview(buffer).cast("B")[0] += 1


def double(source, target):
    target[:] = 2 * source


def set_field(record):
    record["x"] = 7


def describe_and_fill(view):
    view[...] = 5
    return type(view), view.shape, view.strides, view.dtype


def add_in_nested_task(array):
    dsm.current().submit(add, array[1:]).result()


def add_in_process(array):
    process = multiprocessing.get_context("spawn").Process(target=add, args=(array[1:],))
    process.start()
    process.join()


def add_and_crash_once(array):
    add(array)
    if array[0] == 1:
        os.kill(os.getpid(), signal.SIGKILL)


def report_minimum(array, connection):
    while True:
        connection.recv()
        connection.send(array.min())


def count_mapping_uses(array):
    array.base.uses = getattr(array.base, "uses", 0) + 1
    return array.base.uses


def mark_slowly(item):
    time.sleep(0.015)
    item[1][0] = 1


def copy_first_row(rows):
    rows.iloc[1] = rows.to_numpy(copy=True)[0]


_tensors = []


def adopt_tensor(tensor):
    _tensors.append(tensor)


def fill_and_return_row(index, wrap):
    return wrap(_tensors[-1][index].fill_(index + 1))


def add_to_tensor(tensor):
    tensor.detach().add_(1)
    return type(tensor).__name__, tensor.requires_grad, vars(tensor)
