"""Convert 5,000 files in one call, although one is invalid, one crashes and one hangs the decoder.

The pool shows a bar, and returns each error in its file's place, with the worker's stack.
"""

import ctypes
import resource
import tempfile
import time
import traceback
import zlib
from pathlib import Path

import dsm_native.mp as mp

COUNT = 5000
BAD_FILES = {1234: b"not compressed", 2345: b"CRASH", 3456: b"HANG"}


def decode(data):
    """Stands for a library in C that trusts its input."""
    if data == b"CRASH":
        ctypes.string_at(0)
    while data == b"HANG":
        time.sleep(1)
    return zlib.decompress(data)


def convert(path, width):
    target = path.with_suffix(".txt")
    target.write_bytes(decode(path.read_bytes())[:width])
    return target


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with tempfile.TemporaryDirectory() as folder:
        paths = [Path(folder, f"{number}.z") for number in range(COUNT)]
        for number, path in enumerate(paths):
            path.write_bytes(BAD_FILES.get(number) or zlib.compress(b"scan %d" % number * 50))

        width = 80
        with mp.Pool(task_timeout=3) as pool:
            results = pool.map(
                lambda path: convert(path, width), paths, progress=True, return_exceptions=True
            )

        print(sum(isinstance(one, Path) and one.exists() for one in results), "files converted")
        for path, result in zip(paths, results, strict=True):
            if isinstance(result, Exception):
                print(f"\n{path.name} failed:\n{''.join(traceback.format_exception(result))}")
