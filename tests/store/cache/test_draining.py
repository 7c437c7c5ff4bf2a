"""The end of a cluster saves the write-back values of its tasks and actors, or raises."""

import pytest
from processes import run

from dsm_native._tools.cli.service import stop

PROGRAM = """
import pathlib, sys, dsm_native as dsm
from dsm_native._store.cache import draining
from dsm_native._tools.cli.service import stop
draining.ANSWER_S = 30  # for an overloaded machine
class Writer:
    def put(self, path):
        save = lambda key, value: pathlib.Path(key).write_text(value)
        cache = dsm.current().cache("c", load=str, save=save, write="back", flush_delay=999)
        cache[path] = "row"
name, path = sys.argv[1:]
with {} as cluster:
    {}.result()
    {}
"""
TASK, ACTOR = "cluster.submit(Writer().put, path)", "cluster.actor(Writer).put(path)"
OWNED, OPENED = "dsm.Cluster(1)", "dsm.open(name, nodes=1)"


@pytest.mark.sampled(2)
@pytest.mark.parametrize("call", [TASK, ACTOR])
@pytest.mark.parametrize(("cluster", "end"), [(OWNED, ""), (OPENED, ""), (OPENED, "stop(name)")])
def test_value_is_saved(name, tmp_path, cluster, call, end):
    done = run(PROGRAM.format(cluster, call, end), name, str(tmp_path / "rows"))
    assert (tmp_path / "rows").read_text() == "row"
    assert not done.stderr


def test_removed_node_saves_its_values(name, tmp_path):
    end = "cluster.add_node(); cluster.remove_node(0)"
    done = run(PROGRAM.format(OWNED, TASK, end), name, str(tmp_path / "rows"))
    assert "not saved" not in done.stderr
    assert (tmp_path / "rows").read_text() == "row"


@pytest.mark.parametrize(("cluster", "call"), [(OWNED, TASK), (OPENED, ACTOR)])
def test_refused_value_is_an_error(name, tmp_path, cluster, call):
    done = run(PROGRAM.format(cluster, call, ""), name, str(tmp_path / "missing/rows"))
    assert (done.returncode, "1 values were not saved" in done.stderr) == (1, True)
    if cluster == OPENED:
        stop(name, checkpoint=False)


def test_slow_save_does_not_count_toward_the_removal_timeout(name, tmp_path):
    source = PROGRAM.format(OWNED, TASK, "cluster.add_node(); cluster.remove_node(0, timeout=4)")
    source = "import time" + source.replace("value: ", "value: time.sleep(5) or ")
    done = run(source, name, str(tmp_path / "rows"))
    assert (done.returncode, (tmp_path / "rows").read_text()) == (0, "row"), done.stderr
