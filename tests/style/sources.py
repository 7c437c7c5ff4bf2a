"""Loads the source files that the style tests check."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent.parent


def relative(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def found(*patterns: str) -> list[Path]:
    """Return the matching files in order, without build products and environments."""
    paths = {path for pattern in patterns for path in ROOT.glob(pattern)}
    return sorted(path for path in paths if not is_generated(path))


def is_generated(path: Path) -> bool:
    parts = path.relative_to(ROOT).parts
    made_from_skin = path.suffix == ".c" and path.with_suffix(".pyx").exists()
    return made_from_skin or any(
        part in ("build", "__pycache__") or part[0] == "." for part in parts
    )


@cache
def text(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def each(paths: list[Path]) -> Callable[[Callable[[Path], None]], Callable[[], None]]:
    """Turn a rule for one file into a test that names every file that breaks the rule."""

    def of(rule: Callable[[Path], None]) -> Callable[[], None]:
        def test() -> None:
            assert paths, "the rule matches no file"
            broken = []
            for path in paths:
                try:
                    rule(path)
                except AssertionError as error:
                    broken.append(f"{relative(path)}: {error}")
            assert not broken, "\n".join(broken)

        test.__name__, test.__doc__ = rule.__name__, rule.__doc__
        return test

    return of


def core() -> list[Path]:
    return found("csrc/*/*.[ch]")


def python() -> list[Path]:
    return found("dsm_native/**/*.py", "setup.py", "scripts/*.py")


def bindings() -> list[Path]:
    return found("dsm_native/_native/**/*.p[yx][xdi]")


def tests() -> list[Path]:
    return found("tests/**/*.py", "tests/**/*.[ch]", "benches/**/*.py", "examples/**/*.py")


def everything() -> list[Path]:
    return [*core(), *python(), *bindings(), *tests()]


@cache
def without_comments(path: Path) -> str:
    """C text with comments and string contents blanked out; lines stay where they are."""

    def blank(match: re.Match[str]) -> str:
        return re.sub(r"[^\n]", " ", match.group())

    return re.sub(r'/\*.*?\*/|//[^\n]*|"(?:\\.|[^"\\\n])*"', blank, text(path), flags=re.S)
