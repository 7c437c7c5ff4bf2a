"""What the exit of a pool's worker does to the files that the script's top level has opened."""

import gzip
import os
import subprocess
import sys
import tempfile
import zipfile

import pytest
from processes import environment

import dsm_native as dsm

WARNING = b"may be repeated, lost or corrupt"


def run_script(folder, source, *arguments):
    (folder / "job.py").write_text(source)
    words = [sys.executable, "job.py", *arguments]
    return subprocess.run(words, cwd=folder, env=environment(), check=True, capture_output=True)


def run_pool(folder, top, task="pass", before="pass", after="pass"):
    source = f"""
import gzip, io, logging, os, sys, dsm_native as dsm
{top}
def task():
    {task}
if __name__ == "__main__":
    {before}
    pool = dsm.Pool(1, start_method="spawn")
    pool.apply(task)
    {after}
    pool.close()
    pool.join()
"""
    return run_script(folder, source)


WORKER_RUNS_TOP_LEVEL = """
import gzip, os, sys, zipfile, dsm_native as dsm
FILES, PACKED, ZIPPED = {}, gzip.open("parent.gz", "wt"), zipfile.ZipFile("parent.zip", "w")
TABLE, LOG = open("table", "a"), open("log", "a")
REPORT = open("report", "w+" if "w+" in sys.argv else "w")
TABLE.write("header;" * 800)
class Output:
    appended = gzip.open("appended.gz", "at")
def start():
    global OWN
    OWN = gzip.open("initializer.gz", "wt")
    OWN.write("row")
def write():
    FILES.setdefault("rows", gzip.open("task.gz", "wb")).write(b"row")
    LOG.write("task")
    REPORT.write("task" * (sys.argv[1] != "fork"))
    if sys.argv[2] == "full pipe":
        LOG.flush()  # a fork inherits it
        FILES["pipe"] = open(os.pipe()[1], "wb", buffering=1 << 22)
        FILES["pipe"].write(bytes(1 << 21))
if __name__ == "__main__":
    TABLE.flush()
    pool = dsm.Pool(1, start, start_method=sys.argv[1])
    pool.apply(write)
    with PACKED, ZIPPED, REPORT, Output.appended:
        REPORT.write("result")
        Output.appended.write("row")
        PACKED.write("row")
        ZIPPED.writestr("member", "row")
    pool.close()
    pool.join()
"""


@pytest.mark.parametrize("case", [("fork", "full pipe"), ("spawn", ""), ("forkserver", "w+")])
def test_worker_completes_its_own_archives_and_spares_those_of_the_parent(tmp_path, case):
    ended = run_script(tmp_path, WORKER_RUNS_TOP_LEVEL, *case)
    assert ended.stderr.count(b"that its parent also writes") == (0 if "fork" in case else 1)
    assert (tmp_path / "table").read_text() == "header;" * 800
    assert (tmp_path / "report").read_text() == "result"
    assert (tmp_path / "log").read_text() == "task"
    for opener in "parent", "appended", "initializer", "task":
        assert gzip.decompress((tmp_path / f"{opener}.gz").read_bytes()) == b"row"
    with zipfile.ZipFile(tmp_path / "parent.zip") as archive:
        assert archive.read("member") == b"row"


@pytest.mark.parametrize(
    "top",
    [
        "OUT = io.TextIOWrapper(sys.stdout.buffer); OUT.write('é;')",
        "OUT = open(1, 'w', closefd=False); print('é', end=';', file=OUT)",
        "OUT = open(1, 'wb', closefd=False); OUT.write('é;'.encode())",
    ],
)
def test_header_in_a_second_stream_is_written_once(tmp_path, top):
    ended = run_pool(tmp_path, top, "print('row')", before="OUT.flush()")
    assert ended.stdout.decode() == "é;row\n"
    assert ended.stderr.count(WARNING) == 1


def test_rows_behind_a_header_are_written_with_a_warning(tmp_path):
    top = "OUT = open('rows', 'a'); OUT.write('head;')"
    ended = run_pool(tmp_path, top, "OUT.write('row;')", before="OUT.flush()")
    assert (tmp_path / "rows").read_text() == "head;head;row;"
    assert ended.stderr.count(WARNING) == ended.stderr.count(bytes(tmp_path / "rows")) == 1


def test_unused_archive_does_not_overwrite_a_later_one(tmp_path):
    rewrite = "with gzip.open('rows', 'wt') as file: file.write('row')"
    run_pool(tmp_path, "OUT = gzip.open('rows', 'wt')", before="OUT.close()", after=rewrite)
    assert gzip.decompress((tmp_path / "rows").read_bytes()) == b"row"


def test_rewrite_of_equal_length_is_flushed(tmp_path):
    top = "OUT = open(f'{os.getpid()}.state', 'w'); OUT.write('idle')"
    run_pool(tmp_path, top, "OUT.seek(0); OUT.write('done')")
    assert [path.read_text() for path in tmp_path.glob("*.state")].count("done") == 1


@pytest.mark.parametrize(("mode", "row"), [("wt", "'row'"), ("wb", "b'row'")])
def test_archive_of_one_worker_is_completed(tmp_path, mode, row):
    top = f"OUT = gzip.open(f'{{os.getpid()}}.gz', {mode!r})"
    run_pool(tmp_path, top, f"OUT.write({row})", after="OUT.close()")
    assert b"".join(gzip.decompress(path.read_bytes()) for path in tmp_path.glob("*.gz")) == b"row"


def test_logs_and_inputs_get_no_warning(tmp_path):
    (tmp_path / "input").write_text("head\nrow\n")
    top = """
logging.basicConfig(filename="log", format="%(message)s")
logging.warning("start")
INPUT, OUT = open("input"), open("rows", "a", newline="\\n")
INPUT.readline()
"""
    assert not run_pool(tmp_path, top, "OUT.write(INPUT.readline())").stderr
    assert (tmp_path / "rows").read_text() == "row\n"
    assert (tmp_path / "log").read_text() == "start\n" * 2


@pytest.mark.parametrize(
    ("mode", "task", "content"),
    [
        ("'wb'", "global TEXT; TEXT = io.TextIOWrapper(OUT); TEXT.write('x')", "parent"),
        ("'wb', 0", "global TEXT; TEXT = io.TextIOWrapper(OUT); TEXT.write('x')", "parent"),
        ("'wb'", "OUT.write(b'x'); OUT.flush()", "xarent"),
        ("'w+b'", "OUT.read(1); OUT.write(b'x')", "parent"),
        ("'w'", "print(file=OUT)", "parent"),
    ],
)
def test_write_to_a_file_of_the_parent_gets_a_warning(tmp_path, mode, task, content):
    before = "os.write(OUT.fileno(), b'parent')"
    ended = run_pool(tmp_path, f"OUT = open('out', {mode})", task, before)
    assert (tmp_path / "out").read_text() == content
    assert ended.stderr.count(b"that its parent also writes") == 1


def test_bytes_of_a_task_reach_a_piped_output(tmp_path):
    ended = run_pool(tmp_path, "OUT = open(1, 'wb', closefd=False)", "OUT.write(b'row')")
    assert (ended.stdout, ended.stderr) == (b"row", b"")


def test_separator_is_written_once(tmp_path):
    run_pool(tmp_path, "OUT = open('rows', 'a'); OUT.write('\\n')", before="OUT.flush()")
    assert (tmp_path / "rows").read_text() == "\n"


def test_inspection_does_not_move_a_file(tmp_path):
    (tmp_path / "rows").write_text("0123456789")
    top = "OUT = open('rows', 'r+b'); OUT.read(2)"
    ended = run_pool(tmp_path, top, "OUT.write(b'W'); print(OUT.read1(3))", before="OUT.close()")
    assert (ended.stdout, (tmp_path / "rows").read_text()) == (b"b'345'\n", "01W3456789")


def test_write_within_the_read_ahead_is_flushed(tmp_path):
    (tmp_path / "rows").write_text("0000")
    top = "OUT = open('rows', 'r+b'); OUT.read(2)"
    assert not run_pool(tmp_path, top, "OUT.seek(0); OUT.write(b'11')", before="OUT.close()").stderr
    assert (tmp_path / "rows").read_text() == "1100"


@pytest.mark.parametrize(("mode", "count"), [("r+", 1), ("r", 0)])
def test_copy_of_a_writable_file_gets_a_warning(tmp_path, mode, count):
    (tmp_path / "rows").write_text("head")
    before = f"OUT = open('rows', {mode!r}); OUT.seek(2); FIRST = open('first', 'w+')"
    ended = run_pool(tmp_path, "", "print(FIRST.read() + OUT.read())", before)
    assert (ended.stdout, ended.stderr.count(b"copy of the open file 'rows'")) == (b"ad\n", count)


def test_named_temporary_file_is_refused_and_not_deleted():
    with tempfile.NamedTemporaryFile("w+") as file, dsm.Pool(1) as pool:
        with pytest.raises(TypeError, match="pass its name"):
            pool.apply(str, (file,))
        assert os.path.exists(file.name)
