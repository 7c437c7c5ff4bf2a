"""The examples and doc pages of every release still run and print what that release expected.

`make test-releases` runs this file, which needs the git history. Programs that differ only in
comments and docstrings run once, under the name of the oldest release.
"""

from __future__ import annotations

import ast
import contextlib
import re
import shlex
import subprocess
import sys
import textwrap

import history
import pytest
from dask_hosts import LATE_HEARTBEAT
from etcd_members import ETCD, etcd
from processes import await_removal, environment

ETCD_ADDRESS = "etcd://127.0.0.1:2379"  # as the pages write it; the tests start their own
EXCLUDED = {
    "77410fc:docs/scale-out.md": "it starts Dask without binding it to loopback",
}
# Output that ee7526e2 already changed, as CHANGELOG.md describes: (former text, current text).
CHANGED_OUTPUT = {
    "77410fc:docs/agreement.md": ("'colour': no", "cannot write 'colour': no"),  # error wording
    "77410fc:docs/watching.md": ('"fr"} 2\n', '"fr"} 2.0\n'),  # counters are doubles
}
# These count the nodes that are dead at their end. A killed node is replaced, so the count
# depends on how soon that happens.
COUNT_DEAD_NODES = ("7b70fde:examples/bank.py", "7b70fde:examples/heat.py")
# This one kills a worker, and its release logs the retry.
LOGGED = {
    f"{release}:examples/one_copy.py": r"dsm_native\.mp: worker \d+ died .*SIGKILL.*\n"
    for release in ("9cbdc7d1", "0179574e", "6dc543e7")
}
# Some pages exit without waiting for a task. The task ends as it always did, and that is logged.
UNFINISHED_TASKS = re.compile(r"^cluster .*: \d+ unfinished tasks end with their .*\n", re.M)
# If a program exits without closing its client, Dask may stop a worker before the scheduler learns
# that a result was released. It then logs this line, also in programs that do not use this package.
DASK_EXIT_RACE = re.compile(r"^.* Removing worker .* lose already computed task.*\n", re.M)
STARTS_SERVERS = re.compile(r"^\s*(from|import) (dask|distributed|ray)\b", re.M)
LOOPBACK = ('host="127.0.0.1"', 'dashboard_address="127.0.0.1:')


def blocks(text, kind):
    found = re.findall(r"^```(\w+)\n(.*?)^```$", text, re.M | re.S)
    return [content for language, content in found if language == kind]


def code_of(source):
    """Return the syntax tree as text, without comments and docstrings."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            node.value.value = ""
    return ast.dump(tree)


def pages():
    for release in history.releases():
        for path in history.list_files(release, "README.md", "docs"):
            if path.endswith(".md"):
                yield f"{release}:{path}", history.read(release, path)


def find_examples():
    """Yield each example with the patterns that its release's tests expect in the output."""
    for release in history.releases():
        tests = ast.parse(history.read(release, "tests/test_examples.py"))
        (table,) = (node for node in tests.body if ast.unparse(node).startswith("PROOFS ="))
        for stem, proofs in ast.literal_eval(table.value).items():
            path = f"examples/{stem}.py"
            source = history.read(release, path)
            if f"{release}:{path}" in COUNT_DEAD_NODES:
                proofs = [re.sub(r"^(workers killed.*: ).*", r"\1\\d", one) for one in proofs]
            yield f"{release}:{path}", source, (code_of(source), *proofs), (release, path, proofs)


def find_programs():
    """Yield the program of each page with its output."""
    for label, text in pages():
        code, output = blocks(text, "python"), "".join(blocks(text, "text"))
        output = output.replace(*CHANGED_OUTPUT.get(label, ("", "")))
        programs = {label: ("\n".join(code), re.escape(output))} if code else {}
        if label == "7b70fde:README.md":  # its first block is examples/first_screen.py
            _, tour, meeting, attached = code
            ending = "    print(value, matrix.sum(), squares[-1])\n"
            tour += textwrap.indent(attached, "    ") + ending
            programs = {
                f"{label}:tour": (tour, r"41\.5 1000\.0 9801\n"),
                f"{label}:meeting": (meeting, r"True Holder\(pid=\d+, .*\)\n{'page': 7} 1\n"),
            }
        elif re.search(r"^>>> ", text, re.M):
            doctest = f"from doctest import *\nrun_docstring_examples({text!r}, {{}})"
            programs[f"{label}:doctest"] = doctest, ""
        for name, (source, pattern) in programs.items():
            yield name, source, (code_of(source), pattern), (source, pattern)


def find_commands():
    """Yield the `dsm` commands of each page. Its other commands build or install the release."""
    for label, text in pages():
        lines = re.findall(r"^\$ (dsm .*)$", "".join(blocks(text, "console")), re.M)
        commands = tuple(tuple(shlex.split(line, comments=True)[1:]) for line in lines)
        if commands:
            yield label, "\n".join(lines), commands, (commands,)


def parameters(found):
    """Return one pytest parameter for each distinct program."""
    distinct = {}
    for label, source, identity, values in found:
        # Examples of one name may use the same cluster or port, so one worker runs them in turn.
        marks = [pytest.mark.xdist_group(label.split(":")[1])]
        if label in EXCLUDED:
            marks.append(pytest.mark.skip(reason=f"{label}: {EXCLUDED[label]}"))
        elif STARTS_SERVERS.search(source) and not all(text in source for text in LOOPBACK):
            raise RuntimeError(f"{label} may listen on all interfaces; add it to EXCLUDED")
        if re.search(r"dsm\.clean\(|^dsm (ls|clean)\b", source, re.M):
            marks.append(pytest.mark.sweep)
        distinct.setdefault(identity, pytest.param(*values, id=label, marks=marks))
    return list(distinct.values())


def run_python(folder, *arguments):
    result = subprocess.run(
        [sys.executable, *arguments], cwd=folder, capture_output=True, text=True, timeout=100,
        env=environment(PYTEST_ADDOPTS="-p no:dsm_native -p dsm_native_pytest"),
    )  # fmt: skip
    assert result.returncode == 0, (arguments, result.stdout, result.stderr)
    result.stderr = LATE_HEARTBEAT.sub("", result.stderr)
    return result


@pytest.mark.parametrize(("release", "path", "proofs"), parameters(find_examples()))
def test_released_example_prints_its_results(release, path, proofs, tmp_path):
    if path.endswith("two_hosts.py") and ETCD is None:
        pytest.skip("etcd is not installed (Debian: apt install etcd-server)")
    history.extract(release, tmp_path, "examples")
    result = run_python(tmp_path, tmp_path / path)
    assert re.fullmatch(LOGGED.get(f"{release}:{path}", ""), result.stderr), result.stderr
    for proof in proofs:
        assert any(re.fullmatch(proof, line) for line in result.stdout.splitlines()), result.stdout


@pytest.mark.parametrize(("source", "pattern"), parameters(find_programs()))
def test_released_page_prints_what_it_says(source, pattern, name, tmp_path):
    source = source.replace(", linger=60", "")  # or the cluster would outlive the test
    with etcd(1) if ETCD_ADDRESS in source else contextlib.nullcontext() as members:
        if members is not None:
            source = source.replace(ETCD_ADDRESS, members.address).replace("/shop", f"/{name}")
        (tmp_path / "program.py").write_text(source.replace('"shop"', f'"{name}"'))
        result = run_python(tmp_path, "program.py")
    assert DASK_EXIT_RACE.sub("", UNFINISHED_TASKS.sub("", result.stderr)) == ""
    assert re.fullmatch(pattern, result.stdout), result.stdout
    await_removal(name)


@pytest.mark.parametrize("commands", parameters(find_commands()))
def test_commands_of_a_released_page_succeed(commands, name, tmp_path):
    for words in commands:
        arguments = [name if word == "shop" else word for word in words]
        run_python(tmp_path, "-m", "dsm_native", *arguments)


def test_every_exclusion_names_a_released_file():
    for label in (*EXCLUDED, *CHANGED_OUTPUT, *LOGGED):
        assert history.read(*label.split(":"))
