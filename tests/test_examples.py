"""The examples run and print the expected results. The README's example is one of them."""

from __future__ import annotations

import importlib.util
import re
import subprocess
import sys
from pathlib import Path

import pytest
from dask_hosts import remove_dask_noise
from etcd_members import ETCD
from processes import ROOT, environment
from readme_programs import check_programs

EXAMPLES = Path(ROOT) / "examples"
README = (Path(ROOT) / "README.md").read_text()

# Patterns of the lines that must be printed. They omit the parts that vary between runs.
PROOFS = {
    "one_copy": [r"dsm_native.* s +\d+ MB in all   workers killed: 1", r"the same result: True"],
    "convert_files": [
        r"4997 files converted",
        r"raised for item 1234 of the map.*",
        r"    return zlib\.decompress\(data\)",
        r".*WorkerLostError: .*SIGSEGV while running <lambda> on item 2345.*",
        r"    ctypes\.string_at\(0\)",
        r".*TaskTimeoutError: .* on item 3456",
        r"    time\.sleep\(1\)",
    ],
    "shared_images": [r"the same as computed by one process: True"],
    "frozen_training": [r"learned height: 3\.00", r"the workers grew by \d MB"],
    "train_images": [r"accuracy in the last epoch: 100%"],
    "track_video": [r"240 frames; the object moved from x = 0 to x = 956"],
    "camera_slots": [r"last shown: 99", r"in order: True"],
    "frozen_service": [r"the latest prices: \[10, 10\]", r"300 answers; mixed versions: 0"],
    "frozen_file": [
        r"first start: builds: 1, answer: {'name': 'item7', 'price': 5, 'tags': \['new'\]}",
        r"restart: builds: 0, answer: .*'price': 5.*",
        r"changed source: builds: 1, answer: .*'price': 6.*",
    ],
    "frozen_stream": [r"200,000 papers; the oldest citation goes back 47 years"],
    "resume_map": [r"59 results, whose sum is 1\.237", r"item 13 failed: ZeroDivisionError: .*"],
    "hash_ring": [
        r"a fourth server takes 2\d% of the keys",
        r"every moved key went to: {'d'}",
        r"user:7 left the removed node: True",
    ],
    "posix_interop": [r"Python reader: the sum is 10000", r"C reader: the sum is 20000"],
    "server_sent_events": [
        r"first connection: \['25%', '50%'\]",
        r"resumed after event 2: \['75%', 'done'\]",
    ],
    "kill_recovery": [r"3 passed in .*"],
    "anti_entropy": [
        r"before: \[9, 15, None\] \[10, 10, 10\]",
        r"repaired 3 of 19,999 keys",
        r"after: \[9, 15, None\] \[9, 15, None\]",
    ],
    "vector_clocks": [
        r"replicas concurrent: True",
        r"siblings concurrent: True",
        r"'Plan for May' follows both: True",
    ],
    "custom_protocol": [
        r"30 simulated runs: \d+ numbers agreed on, \d+ looks, no two differ",
        r"between processes, one of them killed: {.*'colour': 'blue'.*}",
    ],
    "hasty_register": [
        r"HastyRegister, seed \d+, strong: \d+ operations are NOT correct: .*",
        r"session [\d.]+ +\[ put\(x, \d+\) .*",
        r"needs \d of its \d faults, .*",
        r"Register: 20 seeds, \d{4} operations, all linearizable",
    ],
    "first_screen": [r"1000 answers, 1000 visits; number 500 took 2 tries"],
    "wordcount": [
        r"\d+ files, [\d,]+ words, workers killed: 1",
        r"the same as counted by one process: True",
    ],
    "puzzle_search": [r"181,440 positions; the hardest 2 need 31 moves"],
    "shared_cache": [
        r"killed: 1, answered 7 euro: 15",
        r"queries begun: 2, and for this one: 7 euro",
        r"asked again, found: True",
    ],
    "api": [r"{200: 60, 429: 40}", r"visits: 61, queries: 1"],
    "write_back": [
        r"4000 visits counted in [\d.]+ s, 3 workers killed",
        r"the table agrees: True, after \d+ writes of rows in place of 4000",
    ],
    "counters": [
        r"each by itself: 5000 5000 5000 5000",
        r"last one saw the full count: True",
        r"expected 20000, counted 20000",
    ],
    "heat": [
        r"workers killed with SIGKILL inside a block: 1",
        r"problems in shared memory: 0",
        r"the same as computed by one process: True",
    ],
    "kmeans": [r"the same as numpy in one process: centres True, labels True"],
    "table": [
        r"pandas (is not installed here|sees the write, without a copy: True)",
        r"pyarrow (is not installed here|sees the write, without a copy: True)",
        r"DLPack sees the write, without a copy: True",
    ],
    "views": [
        r"row sums on the nodes are right: True",
        r"type: ndarray \(1000, 1000\) writeable: False",
        r"after the cluster has ended, the view is unchanged: True",
    ],
    "model_service": [r"score: 3", r"report of a killed worker: 4", r"models loaded: 1"],
    "web_workers": [
        r"300 requests, 3 workers killed; the last answer: visitor 300",
        r"all workers exited, and the count is complete: True",
    ],
    "batch_scoring": [r"24 jobs in 24 attempts", r"every label is right: True"],
    "two_hosts": [
        r"the other host ended well: True",
        r"every page is right: True",
    ],
    "elastic": [
        r"node \d+ in the place of node 1; objects by node: .*",
        r"every count is right: True, every text is there: True",
        r"nodes that have left: 2, failures: 0",
        r"problems in shared memory: 0",
    ],
    "bank": [
        r"workers killed: 1",
        r"\d+ transfers; lowest balance is negative: False",
        r"sum of all accounts: 2000, expected 2000",
        r"problems in shared memory: 0",
    ],
    "checkpoint": [
        r"6 checkpoints while money moved: True",
        r"verified: True",
        r"restored onto 3 nodes; sum of all accounts: 5000",
        r"array restored: True",
        r"versions go on: True",
        r"problems in shared memory: 0",
    ],
    "pipeline": [
        r"2 producers, 3 consumers, 1 of them killed mid-way",
        r"delivered again: 1",
        r"2000 of 2000 items processed, all results right: True",
    ],
    "task_pipeline": [
        r"north: 300000 rows, mean 149999\.5",
        r"hanging: timed out",
        r"south: 250000 rows, mean 124999\.5",
        r"huge: exceeded the memory limit",
    ],
    "feed": [
        r"causal: Cid reads 'At the station\.', and before it 'Where do we meet\?'",
        r"eventual: Cid reads 'At the station\.', and before it None",
    ],
    "likes": [
        r"while the link is cut: 100 and 200",
        r"once it is whole: 300 300",
    ],
    "cart": [
        r"on the phone: \['bread'\] on the laptop: \['eggs', 'milk'\]",
        r"on both: \['bread', 'eggs', 'milk'\]",
    ],
    "kill": [
        r"12 writers killed after \d+ puts",
        r"acknowledged puts lost: 0, torn values: 0",
        r"problems found in shared memory: 0",
    ],
}


def output_of(name: str, folder: Path) -> str:
    ran = subprocess.run(
        [sys.executable, str(EXAMPLES / f"{name}.py")],
        cwd=folder,
        # Loads the pytest plugin from the source tree, whether or not it is installed.
        env=environment(PYTEST_ADDOPTS="-p no:dsm_native -p dsm_native_pytest"),
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr
    killing = ["one_copy", "first_screen", "bank", "heat", "camera_slots", "wordcount"]
    retried = dict.fromkeys(killing, "SIGKILL")
    expected = {**retried, "convert_files": "5000/5000"}.get(name)
    assert expected in ran.stderr if expected else not remove_dask_noise(ran.stderr), ran.stderr
    return ran.stdout


def test_every_example_has_its_proof() -> None:
    listed = {*PROOFS, "embed_texts"}  # tests/values/frozen/test_real_models.py runs that one
    assert {path.stem for path in EXAMPLES.glob("*.py")} == {*listed, "posix_reader"}
    page = (ROOT / "docs/index.md").read_text()
    assert set(re.findall(r"^\| \[(\w+)\.py\]", page, re.M)) == listed


def marked(name: str):
    cleans = "dsm.clean()" in (EXAMPLES / f"{name}.py").read_text()
    return pytest.param(name, marks=[pytest.mark.sweep] if cleans else [])


@pytest.mark.parametrize("name", [marked(name) for name in sorted(PROOFS)])
def test_example(name: str, tmp_path: Path) -> None:
    if name == "two_hosts" and ETCD is None:
        pytest.skip("etcd is not installed (Debian: apt install etcd-server)")
    if "train" in name and not importlib.util.find_spec("torch"):
        pytest.skip("PyTorch is not installed")
    lines = output_of(name, tmp_path).splitlines()
    for proof in PROOFS[name]:
        assert any(re.fullmatch(proof, line) for line in lines), (proof, lines)


def test_first_screen_of_the_readme_is_an_example() -> None:
    blocks = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    assert (EXAMPLES / "first_screen.py").read_text().split('"""\n\n', 1)[1] in blocks


def test_segment_format_is_that_of_the_headers(tmp_path: Path) -> None:
    """The tables name the fields, and the compiler computes their offsets."""
    text = (Path(ROOT) / "csrc/segment-format.md").read_text()
    shown, prints = [], []
    for part in re.split(r"(?=`dsm_\w+`)", text)[1:]:
        struct = re.match(r"`(\w+)`", part)[1]
        for offset, size, field in re.findall(
            r"^\| (\d+) \| (\d+) \| `(\w+)` ", part, re.MULTILINE
        ):
            shown.append(f"{struct}.{field} {offset} {size}")
            prints.append(
                f'printf("{struct}.{field} %zu %zu\\n", offsetof({struct}, {field}), '
                f"sizeof((({struct} *)0)->{field}));"
            )
    for offset, area in re.findall(r"\| ([\d,]+) \| `(\w+)` \|$", text, re.MULTILINE):
        shown.append(f"{area} {offset.replace(',', '')}")
        prints.append(f'printf("{area} %zu\\n", (size_t)layout.{area});')
    assert len(shown) > 60
    shown.append(re.search(r"^# .*version (\d+)$", text, re.MULTILINE)[1])
    prints.append('printf("%u\\n", DSM_LAYOUT_VERSION);')
    source = tmp_path / "offsets.c"
    source.write_text(
        '#include <stdio.h>\n#include "array/array.h"\n#include "stripe/slab.h"\n'
        '#include "sync/sync_queue.h"\n#include "sync/sync_queue_tree.h"\n'
        "int main(void) {\n"
        "dsm_config_shm config = {.node_segment_bytes = 1 << 30, .node_count = 4,"
        ".stripe_count = 4096, .replicas = 2};\ndsm_layout layout;\n"
        "if (dsm_layout_compute(&config, &layout) != DSM_OK) return 1;\n"
        + "\n".join(prints)
        + "}\n"
    )
    core = Path(ROOT) / "csrc"
    files = [source, core / "mem/layout.c", core / "base/hash.c", core / "base/check.c"]
    program = tmp_path / "offsets"
    subprocess.run(["gcc", "-std=gnu11", f"-I{core}", *files, "-o", program], check=True)
    ran = subprocess.run([program], capture_output=True, text=True, check=True)
    assert ran.stdout.splitlines() == shown


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_programs_of_the_readme_are_right_under_each_start_method(method):
    assert check_programs(README, method) == 3
