"""Functions have at most 70 lines of code, and lines at most 100 columns."""

from __future__ import annotations

import ast
import re

import sources
from sources import bindings, core, each, everything, found, python, text, without_comments

FUNCTION_MAX = 70
COLUMNS_MAX = 100


@each([*everything(), *found("tests/c/Makefile")])
def test_lines_are_short(path):
    for number, line in enumerate(text(path).splitlines(), 1):
        assert len(line) <= COLUMNS_MAX, f"line {number} has {len(line)} columns"


@each([*everything(), *found("docs/**/*.md", "*.md", "Makefile", "tests/*/Makefile")])
def test_files_end_in_a_newline_and_have_no_trailing_blanks(path):
    for number, line in enumerate(text(path).splitlines(), 1):
        assert line == line.rstrip(), f"line {number} ends in blanks"
    assert text(path) == "" or text(path).endswith("\n")


def count_string_lines(node):
    """Count the further lines of strings, such as a script that a test runs elsewhere."""
    if isinstance(node, ast.JoinedStr | ast.Constant):
        return node.end_lineno - node.lineno
    return sum(map(count_string_lines, ast.iter_child_nodes(node)))


@each([path for path in [*python(), *sources.tests()] if path.suffix == ".py"])
def test_python_functions_are_short(path):
    for node in ast.walk(ast.parse(text(path))):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            length = node.end_lineno - node.lineno + 1
            assert length <= FUNCTION_MAX or length - count_string_lines(node) <= FUNCTION_MAX, (
                f"{node.name} has {length} lines"
            )


@each([path for path in [*core(), *sources.tests()] if path.suffix in (".c", ".h")])
def test_c_functions_are_short(path):
    start = None
    for number, line in enumerate(without_comments(path).splitlines(), 1):
        if line == "{" or (line.endswith("{") and line[0] not in " \t}#" and "(" in line):
            start = number
        elif line.startswith("}") and start is not None:
            assert number - start + 1 <= FUNCTION_MAX, f"the function at line {start}"
            start = None


@each([path for path in bindings() if path.suffix in (".pyx", ".pxi")])
def test_cython_functions_are_short(path):
    start, indent = None, 0
    lines = re.sub(r'""".*?"""', '""', text(path), flags=re.S).splitlines()  # without docstrings
    for number, line in enumerate([*lines, "end"], 1):
        body = line.lstrip()
        depth = len(line) - len(body)
        if start is not None and body and depth <= indent and not body.startswith((")", "#")):
            assert number - start <= FUNCTION_MAX + 1, lines[start - 1].strip()
            start = None
        if re.match(r"(?:def|cdef|cpdef)\b[^=]*\(", body):
            start, indent = number, depth
