"""The changes that the last release's examples and doc pages need to run on this version.

Each row is the upgrade step of a break that CHANGELOG.md lists: the path of a file in that
release, a text in it, and its replacement. It may also change a page's output, or the patterns
in `tests/test_examples.py`. Empty the table when you record a release.
"""

STEPS = [
    ("examples/one_copy.py", "permits)) as", 'permits), **({"retries": 1} if kills else {})) as'),
    ("README.md", "map(visit, range(1000))", "map(visit, range(1000), retries=1)"),
    ("examples/first_screen.py", "map(visit, range(1000))", "map(visit, range(1000), retries=1)"),
    ("examples/bank.py", "map(transfer, range(4))", "map(transfer, range(4), retries=1)"),
    ("examples/heat.py", "new) for band in bands])", "new) for band in bands], retries=1)"),
    ("docs/reference/pool.md", "dsm_native.multiprocessing", "dsm_native.mp"),
]
