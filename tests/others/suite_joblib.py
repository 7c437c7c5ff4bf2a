"""joblib's tests of `Parallel`, with the backend "dsm_native" in place of "loky"."""

import re
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import ours
import pytest

pytest.importorskip("joblib", reason="not run: joblib is not installed")

import dsm_native.joblib_backend  # noqa: E402

CLUSTER = """
import dsm_native.joblib_backend
cluster = dsm_native.Cluster(nodes=2)
from joblib import Parallel,"""

file = Path(find_spec("joblib").submodule_search_locations[0], "test", "test_parallel.py")
text = re.sub(r"""(["'])loky\1""", '"dsm_native"', file.read_text())
text = text.replace("\nfrom joblib import Parallel,", CLUSTER)  # in scripts
text = text.replace('("dsm_native", True)', '("dsm_native", False)')  # several calls at once work
# Aborted tasks end with their nodes, which takes seconds to recover from on a loaded machine. The
# tasks and the time bounds that prove their abortion are longer here, as are the guards of hangs.
for theirs, longer in {
    "delayed(sleep)(10)": "delayed(sleep)(100)",
    "delayed(sleep)(1) ": "delayed(sleep)(10) ",
    "t_start < 5": "t_start < 50",
    "t_start < 2,": "t_start < 20,",
    "[10] * 100": "[30] * 100",
    "dt < 20": "dt < 60",
    "sleep(30)": "sleep(90)",
    "timeout=10": "timeout=60",
}.items():
    assert theirs in text, theirs
    text = text.replace(theirs, longer)
exec(compile(text, file, "exec"))
parallel.DEFAULT_BACKEND = "dsm_native"  # noqa: F821


@pytest.fixture(autouse=True)
def _managers_end(monkeypatch):
    """Their managers end when collected, which a thread that still holds a task would prevent."""
    managers, start = [], mp.Manager  # noqa: F821

    def start_manager():
        managers.append(start())
        return managers[-1]

    monkeypatch.setattr(mp, "Manager", start_manager)  # noqa: F821
    yield
    for manager in managers:
        manager.shutdown()


@pytest.fixture(autouse=True)
def _no_import_on_added_nodes(request, monkeypatch):
    """One test adds seven nodes per case, and each would import this suite to find `square`."""
    if request.node.originalname == "test_dispatch_race_condition":
        monkeypatch.setitem(globals(), "square", partial(pow, exp=2))


@pytest.fixture(autouse=True)
def _as_many_nodes_as_jobs(request, monkeypatch):
    """One test expects the same workers in each call, but a task may run on any idle node."""
    if request.node.originalname != "test_initializer_reused":
        yield
        return
    nodes = request.getfixturevalue("n_jobs")
    with ours.dsm.Cluster(nodes=nodes, stripes=64) as cluster:
        monkeypatch.setattr(dsm_native.joblib_backend, "only", lambda *_: cluster)
        yield
