"""The examples, commands, links and names in the README and docs/ are correct.

The `python` blocks of a page form one program, and its `text` blocks are the expected output. Every
page names its cluster "shop", and the tests substitute a unique name.
"""

from __future__ import annotations

import builtins
import code
import concurrent.futures
import contextlib
import multiprocessing.pool
import re
import shlex
import subprocess
import sys

import pytest
from dask_hosts import remove_dask_noise
from etcd_members import etcd
from processes import ROOT, await_removal, environment

import dsm_native as dsm
from dsm_native import prometheus, testing
from dsm_native._store.health.metrics import exposition
from dsm_native._tools.cli import build_parser

README = ROOT / "README.md"
PAGES = {path.relative_to(ROOT).as_posix(): path for path in [README, *ROOT.glob("docs/*.md")]}
README_LINES_MAX = 220
DEATH_REPORT = re.compile(r"^.*\bSIG(?:KILL|SEGV)\b.*\n", re.M)  # some examples kill a worker
PROGRESS_BAR = re.compile(r"^.* \[\d\d:\d\d[<,].*\n", re.M)
ETCD_ADDRESS = "etcd://127.0.0.1:2379"  # as the pages write it; the tests start their own


def blocks(page: str, *kinds: str) -> list[str]:
    """The contents of a page's code blocks of these kinds, in order."""
    found = re.findall(r"^```(\w+)\n(.*?)^```$", PAGES[page].read_text(), re.M | re.S)
    return [content for kind, content in found if kind in kinds]


def commands(page: str) -> list[list[str]]:
    """The page's shell commands, each split into words."""
    lines = "".join(blocks(page, "console")).splitlines()
    return [shlex.split(line[2:]) for line in lines if line.startswith("$ ")]


def list_programs(page: str) -> list[str]:
    """Join the page's code blocks. After a main guard, an import starts another program."""
    programs = [""]
    for block in blocks(page, "python"):
        if "\nif __name__" in programs[-1] and re.search("^import dsm_native", block, re.M):
            programs.append("")
        programs[-1] += f"{block}\n"
    return programs


@pytest.mark.parametrize("page", [page for page in PAGES if blocks(page, "python")])
def test_the_code_of_a_page_runs_and_prints_what_it_says(page, name, tmp_path):
    program, output = tmp_path / "program.py", ""
    for written in list_programs(page):
        source = written.replace(", linger=60", "")  # or we would wait for it
        with etcd(1) if ETCD_ADDRESS in source else contextlib.nullcontext() as members:
            if members is not None:
                source = source.replace(ETCD_ADDRESS, members.address).replace("/shop", f"/{name}")
            program.write_text(source.replace('"shop"', f'"{name}"'))
            ran = subprocess.run(
                [sys.executable, program], cwd=tmp_path, env=environment(),
                capture_output=True, text=True, timeout=100, check=False,
            )  # fmt: skip
        assert ran.returncode == 0, ran.stderr
        logged = PROGRESS_BAR.sub("", remove_dask_noise(ran.stderr))
        assert DEATH_REPORT.sub("", logged).strip() == ""
        output += ran.stdout
    assert output == "".join(blocks(page, "text"))
    await_removal(name)


@pytest.mark.parametrize("page", [page for page in PAGES if commands(page)])
def test_the_commands_of_a_page_work(page, name):
    verbs = re.findall(r"^(\w+):", (ROOT / "Makefile").read_text(), re.M)
    for program, *words in commands(page):
        if program == "dsm":
            words = [name if word == "shop" else word for word in words]
            called = [sys.executable, "-m", "dsm_native", *words]
            ran = subprocess.run(called, env=environment(), capture_output=True, text=True)
            assert ran.returncode == 0, (words, ran.stdout, ran.stderr)
        elif program == "make":
            assert set(words) <= set(verbs), words
        elif program == "python":  # an example, which test_examples.py runs
            assert (ROOT / words[0]).exists(), words
        else:  # run by test_web_servers.py, and wherever the package is installed
            assert program in ("pip", "gunicorn"), program
    await_removal(name)


@pytest.mark.parametrize("page", ["README.md", "docs/index.md"])
def test_the_first_pages_can_be_typed_at_the_prompt(page):
    """At the prompt, a block must end with an empty line and must not contain one."""
    typed = ""
    for line in "\n".join(blocks(page, "python")).splitlines():
        typed = "" if code.compile_command(typed + line) else f"{typed}{line}\n"


def test_every_page_can_be_reached():
    """Each page is listed in a table of contents."""
    index = PAGES["docs/index.md"].read_text()
    contents = "".join(re.findall(r"^```\{toctree\}\n(.*?)^```$", index, re.M | re.S))
    listed = re.findall(r"^(?:[^:\n]*<)?([\w-]+)(?:\.md)?>?$", contents, re.M)
    assert {"index", *listed} - {"self"} == {path.stem for path in ROOT.glob("docs/**/*.md")}


def test_links_lead_somewhere():
    for page, path in PAGES.items():
        text = re.sub(r"^```.*?^```$", "", path.read_text(), flags=re.M | re.S)
        for target, anchor in re.findall(r"\]\((?!https?:)([^)#]*)(?:#([^)]+))?\)", text):
            found = (path.parent / target).resolve() if target else path
            assert found.exists(), f"{page}: {target}"
            if anchor:
                headings = re.findall(r"^#+ (.*)$", found.read_text(), re.M)
                anchors = {
                    re.sub(r"[^\w -]", "", line).lower().replace(" ", "-") for line in headings
                }
                assert anchor in anchors, f"{page}: {target}#{anchor}"


def test_each_place_that_deletes_data_names_existing_tests():
    sources = "".join(path.read_text() for path in ROOT.glob("tests/**/test_*.py"))
    page = PAGES["docs/saving.md"].read_text()
    rows = "".join(re.findall(r"^\| Place \|.*\n.*\n((?:\|.*\n)+)", page, re.M)).splitlines()
    assert rows
    for row in rows:
        tests = re.findall(r"test_\w+", row.partition("<!--")[2])
        assert {f"def {test}(" in sources for test in tests} == {True}, row


def test_files_that_the_documents_name_exist():
    for page, path in PAGES.items():
        for named in re.findall(
            r"`((?:csrc|dsm_native|tests|benches|examples|docs)/[\w./-]+\.[a-z]\w*)",
            path.read_text(),
        ):
            assert (ROOT / named).exists() or "results/" in named, f"{page}: {named}"


def test_sources_that_the_internals_name_without_their_folder_exist():
    pages = [PAGES["docs/internals.md"], *ROOT.glob("csrc/**/*.md")]
    text = "".join(path.read_text() for path in pages)
    named = re.findall(r"\b(?!test_)\w+\.(?:[ch]|pyx?|pxd)\b", text)
    there = {
        path.name
        for top in ("csrc", "dsm_native", "scripts", "tests")
        for path in (ROOT / top).rglob("*.*")
    }
    assert set(named) <= there


def expose_every_metric(cluster):
    cluster.cache("pages"), cluster.queue("jobs").put(1), cluster.array("grid", (1,), "int64")
    cluster.actor(dict, name="model")
    _channel = cluster.channel("news")
    with cluster.lock("till"):
        return exposition(cluster.stats() | {"checkpoints": {"directory": "data", "age_s": 1}})


def test_names_that_the_documents_use_exist(cluster):
    core = "".join(path.read_text() for path in ROOT.glob("csrc/*/*.[ch]"))
    core += expose_every_metric(cluster)  # metrics have the same prefix
    known = {name: getattr(dsm, name) for name in dsm.__all__}
    known |= {"dsm": dsm, "cluster": dsm.Cluster, "Region": type(cluster.default)}
    for page, path in PAGES.items():
        spans = " ".join(re.findall(r"`([^`\n]+)`", path.read_text()))
        for name in re.findall(r"\bdsm_(?!native)\w+", spans):
            assert re.search(rf"\b{name}\b", core), f"{page}: {name}"
        for owner, name in re.findall(r"\b(\w+)\.([a-z]\w+)\b(?!\.)", spans):
            if owner in known and name != "py":
                members = [*dir(known[owner]), *getattr(known[owner], "__dataclass_fields__", ())]
                if owner in prometheus.__all__:  # `Counter` is also a metric
                    members += dir(getattr(prometheus, owner))
                assert name in members or hasattr(known[owner], name), f"{page}: {owner}.{name}"
        for name in re.findall(r"\b[A-Z]\w+Error\b", spans):
            places = (dsm, builtins, testing, multiprocessing.pool, concurrent.futures)
            assert any(hasattr(place, name) for place in places), f"{page}: {name}"


def test_every_command_and_option_is_documented():
    page = PAGES["docs/operations.md"].read_text()
    (commands,) = build_parser()._subparsers._group_actions
    for name, parser in commands.choices.items():
        assert re.search(rf"^\| `dsm {name}\b", page, re.M), name
        documented = {option for action in parser._actions for option in action.option_strings}
        assert [option for option in documented - {"-h", "--help"} if option not in page] == []


def test_every_public_name_is_in_the_reference():
    reference = PAGES["docs/api.md"].read_text()
    documented = set(
        re.findall(r"^\.\. (?:auto\w+|py:class|py:data):: dsm_native\.([\w.]+)", reference, re.M)
    )
    of_cluster = {f"Cluster.{name}" for name in dir(dsm.Cluster) if not name.startswith("_")}
    assert {"open", *dsm.__all__, *of_cluster} <= documented


def test_the_readme_is_short():
    assert README.read_text().count("\n") <= README_LINES_MAX


def test_the_readme_starts_with_the_commands():
    first_screen = README.read_text().splitlines()[:25]
    assert {"$ make demo", "$ make test", "$ pip install ."} <= set(first_screen)


def test_the_readme_and_the_first_page_recommend_the_same_apis():
    def list_choices(page):
        table = PAGES[page].read_text().replace("](docs/", "](").split("| Job | Use")[1]
        return [row.split("|")[1:3] for row in table.split("\n\n")[0].splitlines()[2:]]

    assert list_choices("README.md") == list_choices("docs/index.md") != []


def test_the_readme_links_every_guide():
    linked = set(re.findall(r"\]\((docs/[\w-]+\.md)[#)]", README.read_text()))
    unlinked = {path.stem for path in ROOT.glob("docs/*.md") if f"docs/{path.name}" not in linked}
    assert unlinked <= {"changelog"}  # it includes CHANGELOG.md


def test_the_published_measurements_are_those_of_the_last_run():
    called = [sys.executable, "-m", "benches.tools.publish", "--print"]
    printed = subprocess.check_output(called, text=True, cwd=ROOT)
    published = {
        (page, name): block
        for page, path in PAGES.items()
        for name, block in re.findall(
            r"<!-- figures:(\w+) -->\n(.*?)<!-- /figures -->", path.read_text(), re.S
        )
    }
    assert {page for page, _ in published} == {"README.md", "docs/performance.md"}
    for (page, name), block in published.items():
        assert f"== {name}\n{block}\n" in printed, f"{page}: run python -m benches.tools.publish"
