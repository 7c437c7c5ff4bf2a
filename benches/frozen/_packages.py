"""The check for the peers that a part cannot run without."""

from collections.abc import Iterable
from importlib.util import find_spec

from benches.harness.rounds import Findings
from benches.harness.targets import Target


def report_missing(packages: Iterable[str], targets: Iterable[Target]) -> Findings | None:
    """Return the reason for leaving all targets unmeasured, if a package is not installed."""
    for package in packages:
        if find_spec(package) is None:
            return Findings(unmeasured={it.name: f"{package}: not installed" for it in targets})
    return None
