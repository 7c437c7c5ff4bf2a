"""Turn a JSON Lines file into a table without loading it, and look records up in a pool.

The file may exceed the memory: `python frozen_stream.py 20000000` writes that many papers.
"""

import json
import sys
import tempfile
from functools import partial
from pathlib import Path

import dsm_native as dsm
from dsm_native import mp


def write_source(source, count):
    with source.open("w") as file:
        for n in range(count):
            cited = [f"paper{n // 2}", f"paper{n // 3}"]
            paper = {"id": f"paper{n}", "year": 1950 + 70 * n // count, "cites": cited}
            print(json.dumps(paper), file=file)


def read_papers(source):
    print("building the table")
    with source.open() as lines:
        for paper in map(json.loads, filter(str.strip, lines)):
            yield paper["id"], paper


def find_oldest_citation(papers, key):
    """Return the age of the oldest work that a paper cites."""
    paper = papers[key]
    return paper["year"] - min(papers[cited]["year"] for cited in paper["cites"])


def main(folder, count):
    write_source(source := folder / "papers.jsonl", count)
    papers = dsm.open_frozen(
        folder / "papers.frozen",
        build=partial(read_papers, source),
        stream=dict,
        sources=[source, __file__],
        progress=sys.stderr.isatty(),
    )
    with mp.Pool(2) as pool:  # each call passes the table by reference
        work = partial(find_oldest_citation, papers)
        ages = pool.imap_unordered(work, papers.keys(), chunksize=10_000, buffersize=8)
        print(f"{len(papers):,} papers; the oldest citation goes back {max(ages)} years")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:  # /tmp may be memory
        main(Path(name), int(sys.argv[1]) if sys.argv[1:] else 200_000)
