"""The last release's examples and doc pages run, and print what that release expected.

A program that a listed break affects runs with its upgrade step (upgrade_steps.py). One that this
checkout still has unchanged is left to `test_examples.py` or `test_documents.py`.
`make test-releases` runs this file, which needs the git history.
"""

from __future__ import annotations

import ast
import contextlib
import re
import shlex
import subprocess
import sys

import history
import pytest
from dask_hosts import remove_dask_noise
from etcd_members import ETCD, etcd
from processes import ROOT, await_removal, environment
from test_documents import DEATH_REPORT, PROGRESS_BAR
from upgrade_steps import STEPS

RELEASE = history.find_last_release()
PROOFS_FILE = "tests/test_examples.py"
ETCD_ADDRESS = "etcd://127.0.0.1:2379"  # as the pages write it; the tests start their own


def read_upgraded(path):
    text = history.read(RELEASE, path)
    for label, old, new in STEPS:
        if label == path:
            text = text.replace(old, new)
    return text


def read_current(path):
    return (ROOT / path).read_text() if (ROOT / path).exists() else ""


def find_blocks(text, kind):
    found = re.findall(r"^```(\w+)\n(.*?)^```$", text, re.M | re.S)
    return [content for language, content in found if language == kind]


def parse_example(read, path):
    """Return an example's source, and the patterns that its output must have."""
    return read(path), parse_proofs(read).get(path)


def parse_proofs(read):
    tests = ast.parse(read(PROOFS_FILE))
    (table,) = (node for node in tests.body if ast.unparse(node).startswith("PROOFS ="))
    return {f"examples/{stem}.py": it for stem, it in ast.literal_eval(table.value).items()}


def parse_page(read, path):
    """Return a page's programs and their output. After a main guard, an import starts another."""
    programs = [""]
    for block in find_blocks(read(path), "python"):
        if "\nif __name__" in programs[-1] and re.search("^import dsm_native", block, re.M):
            programs.append("")
        programs[-1] += f"{block}\n"
    return (programs, "".join(find_blocks(read(path), "text"))) if programs[0] else ()


def parse_commands(read, path):
    """Return a page's `dsm` commands. Its other commands build or install the release."""
    lines = re.findall(r"^\$ (dsm .*)$", "".join(find_blocks(read(path), "console")), re.M)
    return (lines,) if lines else ()


def list_cases(parse, paths):
    cases = []
    for path in paths:
        if found := parse(read_upgraded, path):
            marks = []
            if found == parse(read_current, path):
                marks.append(pytest.mark.skip(reason="this checkout's own tests run it unchanged"))
            if re.search(r"dsm\.clean\(|'dsm (ls|clean)\b", repr(found)):
                marks.append(pytest.mark.sweep)
            cases.append(pytest.param(path, *found, id=path, marks=marks))
    return cases


EXAMPLES = list(parse_proofs(read_upgraded))
PAGES = [path for path in history.list_files(RELEASE, "README.md", "docs") if path.endswith(".md")]


def run_python(folder, *arguments):
    result = subprocess.run(
        [sys.executable, *arguments], cwd=folder, capture_output=True, text=True, timeout=100,
        env=environment(PYTEST_ADDOPTS="-p no:dsm_native -p dsm_native_pytest"),
    )  # fmt: skip
    assert result.returncode == 0, (arguments, result.stdout, result.stderr)
    logged = PROGRESS_BAR.sub("", remove_dask_noise(result.stderr))
    result.stderr = DEATH_REPORT.sub("", logged).strip()
    return result


@pytest.mark.parametrize(("path", "source", "proofs"), list_cases(parse_example, EXAMPLES))
def test_released_example_prints_its_results(path, source, proofs, tmp_path):
    if path.endswith("two_hosts.py") and ETCD is None:
        pytest.skip("etcd is not installed (Debian: apt install etcd-server)")
    if "import torch" in source:
        pytest.importorskip("torch")
    history.extract(RELEASE, tmp_path, "examples")
    for other in {label for label, _, _ in STEPS if label.startswith("examples/")}:
        (tmp_path / other).write_text(read_upgraded(other))
    result = run_python(tmp_path, tmp_path / path)
    assert result.stderr == ""
    for proof in proofs:
        assert any(re.fullmatch(proof, line) for line in result.stdout.splitlines()), result.stdout


@pytest.mark.parametrize(("path", "programs", "output"), list_cases(parse_page, PAGES))
def test_released_page_prints_what_it_says(path, programs, output, name, tmp_path):
    printed = ""
    for program in programs:
        source = program.replace(", linger=60", "")  # or the cluster would outlive the test
        with etcd(1) if ETCD_ADDRESS in source else contextlib.nullcontext() as members:
            if members is not None:
                source = source.replace(ETCD_ADDRESS, members.address).replace("/shop", f"/{name}")
            (tmp_path / "program.py").write_text(source.replace('"shop"', f'"{name}"'))
            result = run_python(tmp_path, "program.py")
        assert result.stderr == ""
        printed += result.stdout
    assert printed == output
    await_removal(name)


@pytest.mark.parametrize(("path", "commands"), list_cases(parse_commands, PAGES))
def test_commands_of_a_released_page_succeed(path, commands, name, tmp_path):
    for command in commands:
        words = [name if word == "shop" else word for word in shlex.split(command, comments=True)]
        run_python(tmp_path, "-m", "dsm_native", *words[1:])


def test_every_upgrade_step_changes_a_released_program():
    texts = {}
    for path, old, new in STEPS:
        text = texts.setdefault(path, history.read(RELEASE, path))
        texts[path] = text.replace(old, new)
        if path in PAGES:
            kinds = "python", "text", "console"
            assert any(find_blocks(text, it) != find_blocks(texts[path], it) for it in kinds), old
        else:
            assert path == PROOFS_FILE or path.startswith("examples/"), path
            assert texts[path] != text, old
