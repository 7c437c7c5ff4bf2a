"""When setup.py compiles a source file, and with which flags."""

from __future__ import annotations

import subprocess
import sys

import pytest
from processes import TESTS, environment

COMPILE = """
import runpy, sys
from setuptools import Distribution, Extension

class Build(runpy.run_path("setup.py")["Build"]):
    def build_extensions(self):
        self.build_temp, self.is_gcc, self.unknown_flags = sys.argv[1], False, []
        self.compile_source(f"{sys.argv[1]}/word.c")

build = Build(Distribution({"ext_modules": [Extension("word", [])]}))
build.ensure_finalized()
build.run()
"""


@pytest.fixture
def compile_word(tmp_path):
    (tmp_path / "word.c").write_text("const char word[] = WORD;\n")

    def compile_with(word, **variables):
        variables = environment(DSM_CFLAGS=f'-DWORD="{word}"', **variables)
        subprocess.check_call(
            [sys.executable, "-c", COMPILE, tmp_path], cwd=TESTS.parent, env=variables
        )
        (target,) = tmp_path.rglob("word.o")
        return target

    return compile_with


def test_only_changed_flags_rebuild_an_unchanged_source(compile_word):
    built = compile_word("first").stat().st_mtime_ns
    assert compile_word("first").stat().st_mtime_ns == built
    assert b"second" in compile_word("second").read_bytes()


def test_the_hardening_flags_of_distributions_are_accepted(compile_word):
    assert b"first" in compile_word("first", CFLAGS="-Wall -Werror=format-security").read_bytes()


def test_only_the_build_needs_a_compiler():
    def run_setup(argument):
        return subprocess.run(
            [sys.executable, "setup.py", argument], cwd=TESTS.parent, capture_output=True,
            env=environment(CC="absent"), text=True,
        )  # fmt: skip

    assert run_setup("--name").stdout.split() == ["dsm_native"]
    assert "the C compiler absent is missing" in run_setup("build_ext").stderr
