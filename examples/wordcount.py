"""Count the words of the standard library's sources in one shared table, and kill a worker.

The killed task has already added its words, and it runs again. `once` keeps them from counting
twice, so the result equals that of a single process.
"""

import os
import re
import signal
import sysconfig
from collections import Counter
from pathlib import Path

import dsm_native as dsm
import dsm_native.mp as mp


def read_words(path):
    return re.findall(r"[a-z]{4,}", path.read_text("utf-8", "replace").lower())


def count_file(counts, kills, path):
    counts.add(read_words(path), once=path)
    if path.name == "argparse.py" and kills.claim([path.name])[0]:  # only in the first attempt
        os.kill(os.getpid(), signal.SIGKILL)


def main():
    library = Path(sysconfig.get_path("stdlib"))
    paths = [*library.glob("*.py"), *library.glob("*/*.py")]
    paths = [path for path in paths if path.parent.name not in ("site-packages", "test")]
    counts, kills = dsm.HashTable(str), dsm.HashTable(str)
    with mp.Pool(retries=1) as pool:
        pool.map(lambda path: count_file(counts, kills, path), paths)
    print("most frequent:", *(f"{word} {count}" for word, count in counts.most_common(5)))
    alone = Counter(word for path in paths for word in read_words(path))
    print(f"{len(paths)} files, {alone.total():,} words, workers killed: {len(kills)}")
    print("the same as counted by one process:", dict(counts.most_common()) == alone)


if __name__ == "__main__":
    main()
