"""Source conventions: opening comments, header guards, stubs, and no mutable state in C."""

from __future__ import annotations

import re
import subprocess

import pytest
from sources import (
    ROOT,
    bindings,
    core,
    each,
    everything,
    found,
    python,
    relative,
    text,
    without_comments,
)

FORBIDDEN_NAMES = re.compile(r"(?:^|_)(?:util|utils|helper|helpers|common|misc)(?:_|$)")
# These replace state of the kernel and the C library: pages that a fork wipes, and errno.
PROCESS_STATE = ("os_linux_fork_flag.c", "os_linux_failure.c")
PROCESS_STATE += ("os_linux_worker_signals.c",)  # a signal handler can reach no other state
PROCESS_STATE += ("os_linux_filter.c",)  # a seccomp filter belongs to no cluster
PROCESS_STATE += ("os_linux_memory.c",)  # a thread's margin, which is like a resource limit
PROMISES = "|".join(("TO" + "DO", "FIX" + "ME", "X" + "XX", "HA" + "CK"))
ERROR = r"\w*(?:error|exception|failure|cause|refusal)"
MESSAGE = rf"(?:(?:str|repr)\({ERROR}\)|{ERROR}\.args\[0\])"
WORDING_CHECK = re.compile(
    rf"(?:\bin|[=!]=|\b(?:search|match)\(.*,) {MESSAGE}"
    rf"|{MESSAGE}(?: [=!]=|\.(?:startswith|endswith|find|lower)\()"
)
# These errors of pickle, multiprocessing and SQLite differ from others only in their messages.
READERS_OF_FOREIGN_ERRORS = ("/stored_names.py", "/inheritance.py", "/_errors.py", "/stores.py")


@each([path for path in bindings() if path.suffix in (".pyx", ".pxi")])
def test_a_deallocator_looks_up_no_python_method(path):
    """At exit, the collector may have cleared the class before it frees an instance."""
    for source in re.split(r"^cdef class ", text(path), flags=re.M):
        body = re.search(r"def __dealloc__\(self\):\n((?: {8}.*\n)+)", source)
        for method in re.findall(r"self\.(\w+)\(", body[1] if body else ""):
            assert f"    def {method}(" not in source


@each([path for path in bindings() if path.suffix in (".pyx", ".pxi")])
def test_no_loop_jumps_out_of_a_critical_section(path):
    """After such a `break` or `continue`, Cython leaks a reference to the section's object."""
    blocks = []  # the indent of each enclosing loop or section, and whether it is a section
    for number, line in enumerate(text(path).splitlines(), 1):
        if (body := line.lstrip()) and body[0] != "#":
            blocks = [block for block in blocks if block[0] < len(line) - len(body)]
            if re.match(r"(?:for|while) |with .*critical_section", body):
                blocks.append((len(line) - len(body), body.startswith("with")))
            elif re.match(r"(?:break|continue)\b", body) and blocks:
                assert not blocks[-1][1], f"line {number}"


@each([path for path in bindings() if path.suffix in (".pyx", ".pxi")])
def test_every_fault_is_initialized(path):
    """Not every failure fills it in, and its description is a pointer."""
    assert not re.search(r"cdef dsm_fault \w+(,|$)", text(path), re.M)


@each(everything())
def test_file_names_are_specific_and_lowercase(path):
    assert not FORBIDDEN_NAMES.search(path.stem)
    assert path.stem == path.stem.lower()


@each([*everything(), *found("docs/**/*.md", "*.md", "Makefile", "tests/*/Makefile")])
def test_no_file_has_a_marker_of_unfinished_work(path):
    assert not re.search(rf"\b(?:{PROMISES})\b", text(path))


@each(python())
def test_no_function_is_used_that_conda_pythons_lack(path):
    assert not re.search(r"\bos\.(?:pidfd_|memfd_|copy_file_range)|signal\.pidfd_", text(path))


@each(everything())
def test_a_file_opens_with_a_comment(path):
    if path.suffix in (".pyi", ".pxd", ".pxi") or not text(path):
        return
    start = '"""' if path.suffix == ".py" else "#" if path.suffix == ".pyx" else "/*"
    first = text(path).split("\n", 1)[0]
    assert first.startswith(start), "the first line is no comment"


@each([path for path in core() if path.suffix == ".c" and path.name not in PROCESS_STATE])
def test_the_core_has_no_mutable_state_of_its_own(path):
    """State is in a segment or in a handle passed in."""
    depth = 0
    for number, line in enumerate(without_comments(path).splitlines(), 1):
        if depth == 0 and re.match(r"(?:static\s+)?(?!typedef|extern|const|static const)\w", line):
            variable = re.match(
                r"(?:static\s+)?(?:_Thread_local\s+)?(?:struct\s+)?"
                r"[\w ]+?[\s*]+\w+(?:\[[^]]*\])?\s*(?:=|;)",
                line,
            )
            constant = re.search(
                r"\bconst\b|_Static_assert|^typedef|^extern|^return|^struct \w+;", line
            )
            assert not variable or constant, f"line {number}: {line.strip()}"
        depth += line.count("{") - line.count("}")


@each([path for path in core() if path.suffix == ".h"])
def test_headers_guard_themselves_and_name_the_folder(path):
    if re.search(r"no\s+(?:\*\s+)?include guard", text(path)):
        return  # expanded several times on purpose, and says so
    guard = f"DSM_{path.parent.name}_{path.stem}_H".upper()
    assert f"#ifndef {guard}\n#define {guard}\n" in text(path)


@each([path for path in core() if path.suffix == ".h"])
def test_structures_in_segments_have_no_pointers_and_only_fixed_width_integers(path):
    for body, name in re.findall(
        r"typedef struct \w+ \{([^}]*)\} (\w+_shm);", without_comments(path), re.S
    ):
        assert "*" not in body, f"{name} holds a pointer"
        assert not re.search(r"\b(?:int|long|size_t|unsigned|bool)\s+\w+;", body), name


@each([*core(), *python(), *bindings()])
def test_plain_assert_is_not_used_in_c(path):
    if path.suffix in (".c", ".h"):
        assert not re.search(r"(?<![\w_])assert\s*\(", without_comments(path))


@each([*found("dsm_native/**/*.py"), *bindings()])
def test_no_branch_depends_on_the_wording_of_an_error(path):
    """Give the error an attribute or a class instead, so that its message can be improved."""
    if not relative(path).endswith(READERS_OF_FOREIGN_ERRORS):
        assert not WORDING_CHECK.findall(text(path))


@pytest.mark.parametrize(
    "source",
    [
        'if "SIGTERM" not in str(error):',
        'if str(last_error).startswith("cannot"):',
        'if str(failure) == "full":',
        'if "full" in error.args[0]:',
        'if re.search("full", str(error)):',
    ],
)
def test_each_form_of_a_check_of_wording_is_found(source):
    assert WORDING_CHECK.search(source)


def test_every_extension_has_a_stub():
    compiled = {path.with_suffix("") for path in bindings() if path.suffix == ".pyx"}
    assert {path.with_suffix("") for path in bindings() if path.suffix == ".pyi"} == compiled


def test_the_license_is_there():
    assert "Apache License" in text(ROOT / "LICENSE")


def test_all_headers_can_be_included_in_one_file():
    """A name that two headers define has two meanings, and no file could use both."""
    headers = [path for path in core() if path.suffix == ".h" and "#ifndef DSM_" in text(path)]
    compiled = subprocess.run(
        ["gcc", "-std=gnu11", "-Wall", "-Werror", "-fsyntax-only", "-x", "c", "-"],
        input="".join(f'#include "{path}"\n' for path in headers),
        capture_output=True,
        text=True,
        check=False,
    )
    assert len(headers) > 100
    assert compiled.returncode == 0, compiled.stderr
