"""The call graph between the files of the core has no cycle."""

from __future__ import annotations

import re
from collections import defaultdict
from graphlib import CycleError, TopologicalSorter

from sources import core, relative, without_comments

# Each is one unit in several files: the kernel, and the roles of one Raft machine.
UNITS = ("csrc/os/os_linux", "csrc/proto/raft")


def unit(path):
    """A .c with its .h."""
    name = relative(path)[:-2]
    return next((whole for whole in UNITS if name.startswith(whole)), name)


def functions(path):
    """Name, head and body of each function that the file defines."""
    source = re.sub(r"(?m)^[ \t]*#(?:.*\\\n)*.*$", "", without_comments(path))
    depth = start = opened = 0
    for match in re.finditer(r"[{};]", source):
        if match[0] == "{":
            opened = match.start() if depth == 0 else opened
            depth += 1
            continue
        depth -= match[0] == "}"
        if depth == 0:
            head = source[start:opened]
            name = re.search(r"\b(\w+)\s*\((?:[^()]|\([^()]*\))*\)\s*$", head)
            if match[0] == "}" and name:
                yield name[1], head, source[opened : match.end()]
            start = match.end()


def test_files_call_one_way():
    defined, bodies, calls = {}, defaultdict(list), defaultdict(set)
    for path in core():
        for name, head, body in functions(path):
            bodies[unit(path)].append(body)
            if name.startswith("dsm") and not ("static" in head and path.suffix == ".c"):
                defined.setdefault(name, unit(path))
    assert len(defined) > 700
    for here, texts in bodies.items():
        for word in set(re.findall(r"\bdsm\w+", " ".join(texts))):
            if defined.get(word, here) != here:
                calls[here].add(defined[word])
    try:
        TopologicalSorter(calls).prepare()
    except CycleError as error:
        raise AssertionError(" → ".join(error.args[1])) from None
