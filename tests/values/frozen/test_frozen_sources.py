"""Which changes of directories, paths and modules make a frozen file out of date."""

from __future__ import annotations

import collections
import errno
import fcntl
import fractions
import http
import importlib
import os
import pickle
import shutil
import sqlite3
import sys
import tempfile
import threading
import types
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from processes import run
from small_shm import run_in_small_shm

import dsm_native as dsm
from dsm_native._base.files import locked_files
from dsm_native._native.frozen import frozen
from dsm_native._values.frozen import drafts, file_origins, sources
from dsm_native._values.frozen.file_format import FrozenFile


def write(path, text=""):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def is_built(sources=(), path="table.frozen", create=lambda: [1], **options):
    calls = []
    dsm.open_frozen(path, build=lambda: calls.append(1) or create(), sources=sources, **options)
    return bool(calls)


def list_data():
    return Path("data").rglob("*.txt")


def deny_drafts(monkeypatch):
    def refuse(*_arguments):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(drafts, "_open_draft", refuse)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    for name in "ham/0", "ham/1", "spam/2":
        write(tmp_path / f"project/data/{name}.txt", name[-1])
    monkeypatch.chdir(tmp_path / "project")


CHANGES = {
    "edit": lambda: write("data/ham/1.txt", "x"),
    "add": lambda: write("data/new/3.txt"),
    "remove": lambda: os.unlink("data/ham/1.txt"),
    "move": lambda: os.rename("data/ham/1.txt", "data/spam/1.txt"),
    "relabel": lambda: os.rename("data/ham", "data/eggs"),
}
LISTINGS = {"files": list_data, "directory": lambda: "data", "project": lambda: ["."]}


@pytest.mark.parametrize("listing", LISTINGS.values(), ids=LISTINGS)
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_change_causes_one_build_and_a_copy_of_the_project_none(listing, change, caplog):
    assert is_built(listing())
    os.chdir(shutil.copytree(".", "../copy"))
    assert not is_built(listing())
    change()
    assert [is_built(listing()), is_built(listing()), caplog.text] == [True, False, ""]


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_directory_is_checked_without_build(change):
    is_built(["data", __file__])
    assert dsm.open_frozen("table.frozen", sources=["data/"]) == [1]
    change()
    with pytest.raises(dsm.UsageError, match=r"table\.frozen.*data"):
        dsm.open_frozen("table.frozen", sources=["data"])


@pytest.mark.parametrize(("version", "expected"), [(None, [1, 1, 1]), ("1", [1, 0, 1])])
def test_path_of_a_source_counts_unless_there_is_a_version(version, expected):
    builds = []
    for text in "aab":
        with tempfile.TemporaryDirectory() as folder:
            write(source := f"{folder}/rows.csv", text)
            builds.append(is_built([source, "data/ham/0.txt"], version=version))
    assert builds == expected


def test_file_never_holds_the_paths_of_another_copy_of_the_project():
    def list_paths():
        folder = Path("data").absolute()
        return dsm.open_frozen("t", build=lambda: [*map(str, folder.iterdir())], sources=folder)

    list_paths()
    os.chdir(shutil.copytree(".", "../copy"))
    assert sorted(list_paths()) == [os.path.abspath(f"data/{name}") for name in ("ham", "spam")]


def test_loaded_module_counts_only_by_its_content(monkeypatch):
    builds = []
    for folder, text in ("one", "a"), ("two", "a"), ("two", "b"):
        write(path := os.path.abspath(f"{folder}/rules.py"), text)
        monkeypatch.setitem(sys.modules, "rules", types.SimpleNamespace(__file__=path))
        builds.append(is_built(path))
    assert builds == [True, False, True]


def test_small_copied_source_leaves_no_stamps():
    is_built(list_data())
    os.chdir(shutil.copytree(".", "../copy"))
    assert not is_built(list_data())
    assert sorted(os.listdir()) == ["data", "table.frozen"]


def test_glob_may_list_the_stamps_of_another_file():
    is_built(Path().glob(".*"))
    write(".other.frozen.stamps")
    assert not is_built(Path().glob(".*"))


def test_directory_follows_links_and_skips_what_has_no_content():
    write("other/file")
    for name, target in {"linked": "../other", "loop": ".", "broken": "no", "self": "self"}.items():
        os.symlink(target, f"data/{name}")
    write(os.fsdecode(b"data/\xff"))
    is_built("data")
    os.mkfifo("data/pipe")
    write("data/__pycache__/module.pyc")
    assert not is_built("./data/")
    write("other/file", "new")
    assert is_built("data")


def test_two_files_in_their_source_directory_ignore_only_each_other():
    builds = [is_built("data", f"data/{name}.frozen") for name in "abab"]
    assert builds == [True, True, False, False]
    dsm.save_frozen("data/shard.frozen", [])
    assert is_built("data", "data/a.frozen")


@pytest.mark.parametrize(
    ("paths", "list_sources"),
    [
        (["data/a.bin"], lambda: Path("data").glob("*")),
        (["data/a.frozen", "data/b.frozen"], lambda: Path("data").glob("*")),
        (["data/a.frozen", "data/ham/b.frozen"], lambda: "data"),
    ],
)
def test_outputs_among_the_sources_cause_no_build(paths, list_sources):
    rounds = [[is_built(list_sources(), path) for path in paths] for _ in range(2)]
    assert rounds == [[True] * len(paths), [False] * len(paths)]


@pytest.mark.parametrize("source", ["data", "data/ham/a.frozen"])
def test_frozen_file_that_is_an_input_counts(source):
    for version in "12":
        is_built("data/ham", "data/ham/a.frozen", version=version)
        assert is_built(source, "data/b.frozen")


def test_file_that_appears_during_the_build_is_not_missed(caplog):
    is_built("data", create=lambda: [write("data/late")])
    assert "has changed during the build" in caplog.text
    assert is_built("data")


@pytest.mark.parametrize("listing", LISTINGS.values(), ids=LISTINGS)
def test_copied_sources_are_hashed_once(listing, monkeypatch):
    write("data/large.txt", "x" * 1_000_000)
    is_built(listing())
    os.chdir(shutil.copytree(".", "../copy"))
    write(".table.frozen.stamps", "left by a killed process!")
    assert not is_built(listing())
    monkeypatch.delattr(sources, "hash_file")
    assert not is_built(listing())


def test_file_of_0_6_0_stays_current_and_its_source_is_hashed_once(monkeypatch):
    monkeypatch.setattr(sources, "UNPROVEN_BYTES_MAX", 0)
    os.chdir(shutil.copytree(Path(__file__).with_name("file_format_1"), "old"))
    os.renames("source.txt", "moved/source.txt")
    assert not is_built("moved/source.txt", version="1")
    monkeypatch.delattr(sources, "hash_file")
    assert not is_built("moved/source.txt", version="1")


def save_without_origin(monkeypatch, listed):
    """Build a file as release 0.8.0 did."""
    with monkeypatch.context() as patch:
        patch.setattr(file_origins.Origin, "hash_code", lambda _: None)
        patch.setattr(file_origins.Origin, "list_paths", lambda *_: None)
        assert is_built(listed)


@pytest.mark.parametrize("edit", [{"create": lambda: [2]}, {"sources": "../copy/data"}])
def test_file_without_an_origin_is_kept_and_later_edits_count(edit, monkeypatch):
    save_without_origin(monkeypatch, "data")
    os.chdir(shutil.copytree(".", "../copy"))
    assert [is_built("data"), is_built("data")] == [False, False]
    assert is_built(**{"sources": "data"} | edit)
    assert sorted(os.listdir()) == ["data", "table.frozen"]


def test_file_without_an_origin_notices_a_moved_source(monkeypatch):
    save_without_origin(monkeypatch, "data/ham/1.txt")
    CHANGES["move"]()
    assert is_built("data/spam/1.txt")


def test_iterator_that_the_build_needs_too_is_refused():
    files, holder = list_data(), types.SimpleNamespace(files=list_data())
    builds = (files, lambda: {"names": [*map(str, files)]}), (holder.files, lambda: [*holder.files])
    for listed, build in builds:
        with pytest.raises(dsm.UsageError, match="pass a directory or a list"):
            dsm.open_frozen("table.frozen", build=build, sources=listed)
    assert os.listdir() == ["data"]


def test_empty_build_with_listed_sources_is_correct(caplog):
    assert [is_built([*list_data()], create=list) for _ in range(2)] == [True, False]
    assert caplog.text == ""


def test_outdated_file_on_a_read_only_mount_raises():
    is_built("data")
    CHANGES["move"]()
    script = """
import dsm_native as dsm
try:
    dsm.open_frozen("../project/table.frozen", build=list, sources="data")
except PermissionError as error:
    print(*error.__notes__)
"""
    output = run_in_small_shm(script, prelude="mount --bind -o ro ../project ../project &&")
    assert "must be built, because a file has moved" in output


def is_locked(path):
    script = (
        "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    )
    return "BlockingIOError" in run(script, os.path.abspath(path)).stderr


@pytest.mark.parametrize("path", ["table.frozen", "data/table.db"])
def test_reading_the_sources_keeps_the_locks_of_the_program(path, monkeypatch):
    monkeypatch.setattr(locked_files, "_retained", {})
    # With other threads, such as the test runner's, a database stays open without a lock too.
    monkeypatch.setattr(locked_files, "_thread", types.SimpleNamespace(_count=lambda: 0))
    with closing(sqlite3.connect("data/app.db")) as database, open("data/pid", "w") as other:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE rows(n)")
        fcntl.lockf(other, fcntl.LOCK_EX)
        for version in "123":
            assert is_built(["data", "data/app.db-shm"], path, version=version)
        assert [*map(is_locked, ["data/app.db", "data/app.db-shm", "data/pid"])] == [True] * 3
        assert len(locked_files._retained) == 2
    is_built("data/ham", path)
    assert not locked_files._retained


def test_database_stays_open_while_another_thread_could_lock_it():
    with closing(sqlite3.connect("data/app.db")) as database:
        database.execute("CREATE TABLE rows(n)")
    (thread := threading.Thread(target=(is_done := threading.Event()).wait)).start()
    try:
        is_built("data")
        assert locked_files.find_retained(os.stat("data/app.db"))
    finally:
        is_done.set()
        thread.join()
        locked_files._retained.clear()


@pytest.mark.parametrize("source", ["data", "data/app.db", "links/link.db", "links"])
def test_commit_to_the_log_of_a_database_counts_and_a_read_does_not(source):
    def read():
        return [database.execute("SELECT count(*) FROM rows").fetchone()[0]]

    os.mkdir("links")
    os.symlink("../data/app.db", "links/link.db")
    with closing(sqlite3.connect("data/app.db", isolation_level=None)) as database:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE rows(n)")
        for count in range(1, 3):
            database.execute("INSERT INTO rows VALUES (1)")
            assert [is_built(source, create=read) for _ in range(2)] == [True, False]
            assert dsm.open_frozen("table.frozen") == [count]


@pytest.mark.parametrize(
    ("private", "mode", "expected"),
    [
        ("data/ham/1.txt", 0o644, 0o444),
        ("data/ham/1.txt", 0o640, 0o440),
        ("data/ham/1.txt", 0o600, 0o400),
        ("data/ham", 0o700, 0o400),
        (".", 0o700, 0o444),
    ],
)
def test_file_and_its_draft_are_no_more_readable_than_the_sources(private, mode, expected):
    def read_draft():
        return [os.stat(".table.frozen.draft").st_mode & 0o444]

    for path in Path().rglob("*"):
        path.chmod(0o755)
    os.chmod(private, mode)
    umask = os.umask(0o022)
    try:
        for version in "12":
            table = dsm.open_frozen(
                "table.frozen", build=read_draft, sources="data", version=version
            )
            assert table == [expected] == [os.stat("table.frozen").st_mode & 0o777]
            os.chmod("table.frozen", 0o444)
    finally:
        os.umask(umask)


def forget_library():
    for name in [name for name in sys.modules if name.partition(".")[0] == "lexicon"]:
        del sys.modules[name]
    importlib.invalidate_caches()


def install(module="core", base="pass"):
    shutil.rmtree("site/lexicon", ignore_errors=True)
    write("site/lexicon/__init__.py", f"from .inner.{module} import Word")
    write("site/lexicon/base.py", f"class Base:\n    {base}")
    write(f"site/lexicon/inner/{module}.py", "from ..base import Base\nclass Word(Base): pass")


@pytest.fixture
def library(project, monkeypatch):
    install()
    monkeypatch.syspath_prepend(os.path.abspath("site"))
    yield
    forget_library()


def is_word_built(wrap=lambda word: word, **options):
    def create():
        word = importlib.import_module("lexicon").Word()
        word.text = "a"
        return wrap(word)

    return is_built(create=create, allow_pickle=True, **options)


WRAPPERS = {
    "root": lambda word: word,
    "item": lambda word: {"words": [(1, word)]},
    "nested view": lambda word: [types.SimpleNamespace(words=dsm.freeze([word]))],
    "large nested view": lambda word: [types.SimpleNamespace(all=dsm.freeze([word, "x" * 9999]))],
}


@pytest.mark.usefixtures("library")
@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
def test_upgrade_of_a_library_causes_a_build_and_a_reinstallation_none(wrap, caplog):
    builds = []
    for options in {}, {}, {"module": "_core"}, {"module": "_core", "base": "size = 1"}:
        install(**options)
        forget_library()
        builds.append(is_word_built(wrap))
    assert (builds, caplog.text) == ([True, False, True, True], "")
    assert not [*Path().glob(".*.spare")]


@pytest.mark.usefixtures("library")
def test_streamed_build_notices_an_upgrade():
    builds = []
    for base in "pass", "pass", "size = 1":
        install(base=base)
        forget_library()
        builds.append(is_word_built(lambda word: enumerate([*range(10**5), word]), stream=dict))
    assert builds == [True, False, True]


@pytest.mark.usefixtures("library")
def test_environments_that_take_turns_stop_building_and_each_get_their_own_value():
    def build():
        word = importlib.import_module("lexicon").Word()
        builds.append(word.size)
        return [word, word.size]

    def start(size):
        install(base=f"size = {size}")
        forget_library()
        table = dsm.open_frozen("data/table", build=build, sources="data", allow_pickle=True)
        assert table[1] == size

    builds = []
    for size in [1, 2, 3] * 4:
        start(size)
    assert builds == [1, 2, 3, 1, 2]
    for spare in Path("data").glob(".*.spare"):
        spare.unlink()
        spare.write_text("corrupt")
    start(1)
    CHANGES["edit"]()
    start(2)
    assert (builds[5:], [*Path("data").glob(".*.spare")]) == ([1, 2], [])


@pytest.mark.usefixtures("library")
def test_check_of_the_modules_imports_none():
    is_word_built(WRAPPERS["item"])
    forget_library()
    assert not is_word_built(WRAPPERS["item"])
    assert "lexicon" not in sys.modules


@pytest.mark.usefixtures("library")
def test_process_that_outlives_an_upgrade_does_not_save_old_instances_as_current():
    is_word_built()
    install(base="size = 1")
    assert not is_word_built()
    os.unlink("table.frozen")
    assert is_word_built()
    forget_library()
    assert is_word_built()


@pytest.mark.usefixtures("library")
@pytest.mark.parametrize("stream", [None, list])
def test_failed_or_empty_build_after_an_upgrade_leaves_the_file(stream):
    options = {"stream": stream}
    is_word_built(lambda word: [word], **options)
    install(base="pass  # a comment")
    forget_library()
    with pytest.raises(FileNotFoundError):
        dsm.open_frozen("table.frozen", build=lambda: os.listdir("raw"), **options)
    assert dsm.open_frozen("table.frozen", build=list, allow_pickle=True, **options) == []
    assert dsm.open_frozen("table.frozen", allow_pickle=True)[0].text == "a"


@pytest.mark.parametrize("list_sources", [lambda: "data", lambda: [*Path("data").glob("*.frozen")]])
def test_check_of_a_current_file_opens_no_frozen_source(list_sources, monkeypatch):
    dsm.save_frozen("data/shard.frozen", [1])
    assert is_built(list_sources())
    monkeypatch.setattr("dsm_native._values.frozen.source_outputs.FrozenFile", None)
    assert not is_built(list_sources())


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_empty_build_replaces_the_file_only_after_a_change_of_the_data(change):
    is_built("data")
    assert dsm.open_frozen("table.frozen", build=list, sources="data") == []
    change()
    with pytest.raises(ZeroDivisionError):
        is_built("data", create=lambda: 1 / 0)
    assert dsm.open_frozen("table.frozen") == [1]
    assert dsm.open_frozen("table.frozen", build=list, sources="data") == []
    assert dsm.open_frozen("table.frozen", build=dict, sources="data") == {}


@pytest.mark.usefixtures("library")
def test_file_that_cannot_be_unpickled_is_named_and_built_again(monkeypatch, caplog):
    word = importlib.import_module("lexicon").Word()
    dsm.save_frozen("table.frozen", word)
    dsm.save_frozen("list.frozen", [word])
    install("_core")
    forget_library()
    with monkeypatch.context() as patch:
        deny_drafts(patch)
        for read in is_word_built, lambda: dsm.open_frozen("list.frozen", allow_pickle=True)[0]:
            with pytest.raises(ModuleNotFoundError) as caught:
                read()
            assert ".frozen'" in caught.value.__notes__[0]
    assert [is_word_built(), is_word_built()] == [True, False]
    assert ["cannot be unpickled" in message for message in caplog.messages] == [True]


@pytest.mark.usefixtures("library")
def test_file_that_can_never_be_unpickled_is_built_once_per_call(caplog):
    install(base="def __setstate__(self, state): self.token = self.tokens.pop()\n    tokens = []")
    for _ in range(2):
        with pytest.raises(IndexError):
            is_word_built(lambda word: word.tokens.append("for freeze") or word)
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("value", [[np.eye(2), np.complex64(1)], [Path("a"), http.HTTPStatus.OK]])
def test_plain_data_and_the_standard_library_add_no_source(value):
    is_built(create=lambda: value, allow_pickle=True)
    assert FrozenFile("table.frozen", "").manifest["modules"] == []


def test_scan_finds_the_globals_that_pickle_looks_up():
    class Recorder(pickle.Unpickler):
        def find_class(self, module, name):
            expected.add((module, name))
            return super().find_class(module, name)

    filler = [*map(str, range(20_000)), b"cos\nsystem\n" * 9999, 2**4000, 1.5, bytearray(b"c")]
    value = [collections.deque(filler), collections.UserList, fractions.Fraction(1, 3), np.eye(2)]
    value += [http.HTTPStatus.OK, http.HTTPMethod.GET]
    Path("pickle").write_bytes(stream := pickle.dumps(value, 5))
    expected = set()
    with open("pickle", "rb") as file:
        Recorder(file).load()
    assert frozen.list_globals(frozen.encode_image([]), stream) == expected
