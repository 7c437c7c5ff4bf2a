"""The changes that the last release's examples and doc pages need to run on this version.

Each row is the upgrade step of a break that CHANGELOG.md lists: the path of a file in that
release, a text in it, and its replacement. It may also change a page's output, or the patterns
in `tests/test_examples.py`. Empty the table when you record a release.
"""

STEPS: list[tuple[str, str, str]] = []
