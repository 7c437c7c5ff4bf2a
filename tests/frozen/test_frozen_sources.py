"""Which changes of directories, paths and modules make a frozen file out of date."""

from __future__ import annotations

import collections
import errno
import fractions
import http
import importlib
import os
import pickle
import shutil
import sys
import tempfile
import types
from pathlib import Path

import numpy as np
import pytest
from processes import run
from small_shm import run_in_small_shm

import dsm_native as dsm
from dsm_native._frozen import drafts, sources
from dsm_native._frozen.file_format import FrozenFile
from dsm_native._native.frozen import frozen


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


@pytest.mark.parametrize(
    ("before", "after", "is_change"),
    [
        ("p/f p/ham/a", "p/f p/spam/a", True),
        ("cache/f p/x.py p/ham/a", "cache/f p/x.py p/spam/a", True),
        ("cache/f d/ham/a d/ham/b", "cache/f d/ham/a d/spam/b", True),
        ("p/f p/ham/a.py p/ham/b.py", "p/f p/ham/a.py p/spam/b.py", True),
        ("p/cache/f p/a usr/b opt/x.py", "q/cache/f q/a usr/b opt/x.py", False),
        ("p/f p/a p/v1/x.py p/v1/b", "p/f p/a p/v2/x.py p/v2/b", False),
        ("cache/f d/a d/ham/b opt/x.py", "cache/f mnt/e/a mnt/e/ham/b opt/x.py", False),
        ("p/f p/a", "cache/f p/a", False),
        ("p/f p/1/a p/2/a", "p/f p/2/a p/3/a", True),
        ("p/f p/a tmp12345678/ham/b", "p/f p/a tmp87654321/spam/b", True),
    ],
)
def test_moved_source_is_a_change_and_a_moved_project_is_none(before, after, is_change):
    (old_path, *old), (new_path, *new) = before.split(), after.split()
    for path in old_path, new_path, *old, *new:
        write(path)
    is_built(old, old_path)
    os.rename(old_path, new_path)
    for path in {*old} - {*new}:
        os.unlink(path)
    assert is_built(new, new_path) == is_change


@pytest.mark.parametrize("options", [{"prefix": "download"}, {"dir": "data"}])
def test_source_in_a_new_temporary_folder_is_compared_by_content(options):
    builds = []
    for text in "aab":
        with tempfile.TemporaryDirectory(**options) as folder:
            write(source := f"{folder}/rows.csv", text)
            builds.append(is_built([source, "data/ham/0.txt"]))
    assert builds == [True, False, True]


@pytest.mark.parametrize("pattern", ["../scratch/job.%d", "../scratch/%d/tmp"])
def test_source_in_the_tmpdir_of_each_job_counts_by_its_place_there(pattern, monkeypatch):
    builds = []
    for job, name in enumerate(["ham/a", "ham/a", "spam/a", "spam/a"]):
        monkeypatch.setenv("TMPDIR", folder := os.path.abspath(pattern % job))
        write(source := f"{folder}/{name}")
        builds.append(is_built([source, "data/ham/0.txt"]))
        shutil.rmtree("../scratch")
    assert builds == [True, False, True, False]


def test_two_installed_copies_of_a_source_share_one_file():
    for name in "ab":
        write(f"venv_{name}/rows.csv")
    assert [is_built(f"venv_{name}/rows.csv") for name in "aba"] == [True, False, False]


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
    os.symlink("data", "alias")
    assert not is_built("alias")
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
    monkeypatch.setattr(sources, "_UNPROVEN_BYTES_MAX", 0)
    os.chdir(shutil.copytree(Path(__file__).with_name("file_format_1"), "old"))
    os.renames("source.txt", "moved/source.txt")
    assert not is_built("moved/source.txt", version="1")
    monkeypatch.delattr(sources, "hash_file")
    assert not is_built("moved/source.txt", version="1")


def test_empty_build_from_a_used_iterator_warns_and_is_replaced(caplog):
    files = list_data()
    is_built(files, create=lambda: [file.name for file in files])
    assert "pass a directory or a list" in caplog.text
    assert is_built([*list_data()])


def test_empty_build_with_listed_sources_is_correct(caplog):
    dsm.open_frozen("table.frozen", build=list, sources=[*list_data()])
    assert (is_built([*list_data()]), caplog.text) == (False, "")


def test_file_on_a_read_only_mount_serves_after_a_move():
    is_built("data")
    CHANGES["move"]()
    script = """
import logging, sys, dsm_native as dsm
logging.basicConfig(stream=sys.stdout)
print(dsm.open_frozen("../project/table.frozen", build=list, sources="data"))
"""
    output = run_in_small_shm(script, prelude="mount --bind -o ro ../project ../project &&")
    assert "the directory is read-only" in output
    assert output.endswith("[1]\n")


@pytest.mark.parametrize("listing", LISTINGS.values(), ids=LISTINGS)
def test_read_only_file_serves_after_a_move_but_not_after_an_edit(listing, monkeypatch, caplog):
    is_built(listing())
    deny_drafts(monkeypatch)
    CHANGES["move"]()
    assert not is_built(listing())
    assert ["has moved" in message for message in caplog.messages] == [True]
    write("data/ham/0.txt", "x")
    with pytest.raises(PermissionError):
        is_built(listing())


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
    assert not is_word_built()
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
def test_read_only_file_serves_after_an_upgrade(monkeypatch, caplog):
    is_word_built()
    install(base="size = 1")
    forget_library()
    deny_drafts(monkeypatch)
    assert not is_word_built()
    assert "base.py" in caplog.text


@pytest.mark.usefixtures("library")
@pytest.mark.parametrize("stream", [None, list])
@pytest.mark.parametrize("build", [list, lambda: os.listdir("raw"), lambda: ([], np.zeros(0))])
def test_failed_or_empty_build_after_an_upgrade_leaves_the_old_file(build, stream, caplog):
    is_word_built(lambda word: [word], stream=stream)
    install(base="pass  # a comment")
    forget_library()
    for _ in range(2):
        words = dsm.open_frozen("table.frozen", build=build, stream=stream, allow_pickle=True)
        assert words[0].text == "a"
    assert ["base.py" in message for message in caplog.messages] == [True]
    assert is_word_built(lambda word: [word], stream=stream)


Record = types.SimpleNamespace


@pytest.mark.parametrize(
    ("old", "new", "is_lost"),
    [
        ({"rows": [1], "count": 1}, {"rows": [], "count": 0}, True),
        (([1], 1), ([], 0), True),
        (Record(name="a", rows=[1]), Record(name="a", rows=[]), True),
        (Record(size=1), Record(size=1, note=None, tags=[]), False),
        ([Record(size=1)], [Record(size=1, note=None, tags=[])], False),
        ({"a": 1, "b": 2}, {"a": 1, "b": None}, False),
        ({"rows": [1], "errors": [2]}, {"rows": [1], "errors": []}, False),
    ],
)
def test_record_counts_as_empty_only_if_it_has_lost_its_rows(old, new, is_lost):
    options = {"sources": "data", "allow_pickle": True}
    dsm.open_frozen("table.frozen", build=lambda: old, **options)
    CHANGES["move"]()
    assert dsm.open_frozen("table.frozen", build=lambda: new, **options) == [new, old][is_lost]


@pytest.mark.parametrize("has_handler", [False, True])
def test_old_file_serves_after_an_exit_of_the_build_but_not_of_a_handler(has_handler):
    is_built("data")
    CHANGES["move"]()
    script = f"""
import os, signal, sys, dsm_native as dsm
os.chdir({os.getcwd()!r})
def build():
    signal.raise_signal(signal.SIGTERM) if {has_handler} else sys.exit(1)
if {has_handler}:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
print(dsm.thaw(dsm.open_frozen("table.frozen", build=build, sources="data")))
"""
    assert run(script).stdout == ("" if has_handler else "[1]\n")


@pytest.mark.parametrize("list_sources", [lambda: "data", lambda: [*Path("data").glob("*.frozen")]])
def test_check_of_a_current_file_opens_no_frozen_source(list_sources, monkeypatch):
    dsm.save_frozen("data/shard.frozen", [1])
    assert is_built(list_sources())
    monkeypatch.setattr("dsm_native._frozen.source_outputs.FrozenFile", None)
    assert not is_built(list_sources())


def test_empty_build_replaces_data_after_an_edit_but_not_after_a_move():
    is_built("data")
    CHANGES["move"]()
    assert dsm.open_frozen("table.frozen", build=list, sources="data") == [1]
    write("data/ham/0.txt", "x")
    with pytest.raises(ZeroDivisionError):
        is_built("data", create=lambda: 1 / 0)
    assert dsm.open_frozen("table.frozen", build=list, sources="data") == []
    CHANGES["relabel"]()
    assert [is_built("data", create=list), is_built("data")] == [True, False]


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
