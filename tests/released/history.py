"""Reads the files of a release from git history."""

from __future__ import annotations

import functools
import subprocess
from pathlib import Path

HERE = Path(__file__).resolve().parent


def git(*arguments: str) -> bytes:
    result = subprocess.run(["git", *arguments], cwd=HERE.parents[1], capture_output=True)
    if result.returncode:
        raise RuntimeError(
            f"cannot read a release from git history: {result.stderr.decode().strip()}; "
            "use a full clone, or run `git fetch --unshallow`"
        )
    return result.stdout


def find_last_release() -> str:
    """Return the name of the newest release's fixture directory."""
    names = [path.parent.name for path in HERE.glob("*/paths.txt")]
    return max(names, key=lambda name: int(git("rev-list", "--count", commit_of(name))))


def commit_of(release: str) -> str:
    """Return the commit that a fixture directory records, or else is named after."""
    record = HERE / release / "commit.txt"
    return record.read_text().strip() if record.exists() else release


def list_files(release: str, *paths: str) -> list[str]:
    return git("ls-tree", "-r", "--name-only", commit_of(release), *paths).decode().splitlines()


@functools.cache
def read(release: str, path: str) -> str:
    return git("show", f"{commit_of(release)}:{path}").decode()


def extract(release: str, folder: Path, *paths: str) -> None:
    """Write a release's files into a folder. `paths` are git pathspecs, and default to all."""
    folder.mkdir(parents=True, exist_ok=True)
    archive = git("archive", commit_of(release), "--", *paths)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)


if __name__ == "__main__":  # fails without the history
    print(commit_of(find_last_release()))
