"""A long map that continues where a killed run has stopped. It needs tqdm.

Each result is on the disk before it counts as done. An item that raises is recorded, and the map
continues. Delete `done.db` to start again.
"""

import sys
import time
import traceback

from tqdm import tqdm

import dsm_native as dsm
import dsm_native.mp as mp

ITEMS = range(60)  # also strings, or tuples of parameters


def work(item):
    time.sleep(0.05)  # stands for minutes of computing
    return 1 / (item - 13)


def run(item):
    try:
        return item, work(item), None
    except Exception:
        return item, None, traceback.format_exc()


def main():
    done = dsm.stores.SQLite("done.db")
    failed = dsm.stores.SQLite("done.db", "failed")  # clear it to try those items again
    todo = [item for item in ITEMS if item not in done and item not in failed]
    with mp.Pool(threads_per_worker=1) as pool:
        results = pool.imap_unordered(run, todo, buffersize=64)
        bar = tqdm(results, initial=len(ITEMS) - len(todo), total=len(ITEMS), file=sys.stdout)
        for item, result, error in bar:
            if error is None:
                done[item] = result
            else:
                failed[item] = error
    print(f"{len(done)} results, whose sum is {sum(done.values()):.3f}")
    for item, error in failed.items():
        print(f"item {item} failed: {error.splitlines()[-1]}")


if __name__ == "__main__":
    main()
