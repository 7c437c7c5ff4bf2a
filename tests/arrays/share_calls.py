"""The functions that test_share.py runs. Workers import them without importing pytest."""

import multiprocessing
import os
import signal

import dsm_native as dsm


def add(array, number=1):
    array[...] += number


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
