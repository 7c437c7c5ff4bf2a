"""A module on a node has the variables and the directory that it would have in the submitter."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from processes import TIMEOUT_S, environment

import dsm_native as dsm

JOB = """
import logging, os, sys, dsm_native as dsm
logging.basicConfig(level="INFO", stream=sys.stdout, format="%(message)s")
def report():
    import settings
    return os.getpid(), settings.VALUE, os.environ.get("FILLED")
with dsm.attach(sys.argv[1]) as cluster:
    first, second = (cluster.submit(report).result() for _ in range(2))
assert first == second
print(*first)
"""
# It stands for PyTorch, which reads the variable once.
CUDA = """
import sys, types
sys.modules["torch.cuda"] = types.SimpleNamespace(is_initialized=lambda: True)
VALUE = dict(os.environ)["CUDA_VISIBLE_DEVICES"]
"""


@pytest.fixture
def cluster():
    with dsm.Cluster(nodes=1, stripes=64) as cluster:
        yield cluster


@pytest.fixture
def run_job(cluster, tmp_path):
    def run(source, folder=".", **variables):
        if not (module := tmp_path / "settings.py").exists():
            module.write_text(f"import os\n{source}")
            (tmp_path / "job.py").write_text(JOB)
        (tmp_path / folder).mkdir(exist_ok=True)
        command = [sys.executable, tmp_path / "job.py", cluster.name]
        options = {"env": environment(**variables), "cwd": tmp_path / folder, "timeout": TIMEOUT_S}
        *log, line = subprocess.check_output(command, text=True, **options).splitlines()
        return *line.split(), "\n".join(log)

    return run


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("VALUE = os.environ['OUTPUT']", "OUTPUT"),
        ("VALUE = os.path.expandvars('$OUTPUT') + dict(os.environ)['OUTPUT'][:0]", "OUTPUT"),
        ("import pathlib\nVALUE = pathlib.Path.cwd().name", "the directory"),
        (CUDA, "CUDA_VISIBLE_DEVICES"),
    ],
    ids=["subscript", "library call", "directory", "cuda"],
)
def test_node_restarts_for_a_program_with_another_input_of_an_import(run_job, source, name):
    runs = [run_job(source, one, OUTPUT=one, CUDA_VISIBLE_DEVICES=one) for one in "abb"]
    pids, values, _, logs = zip(*runs, strict=True)
    assert values == ("a", "b", "b")
    assert pids[0] != pids[1] == pids[2]
    assert name in logs[1]


SETTINGS = """
import pydantic, pydantic_settings
class Database(pydantic.BaseModel):
    host: str = "-"
class Settings(pydantic_settings.BaseSettings, env_prefix="app_", env_nested_delimiter="__"):
    output: str = "-"
    region: str = pydantic.Field("-", validation_alias=pydantic.AliasChoices("AREA", "ZONE"))
    database: Database = Database()
settings = Settings()
VALUE = settings.output + settings.region + settings.database.host
"""


def test_node_restarts_only_for_the_variables_that_a_settings_class_declares(run_job):
    pytest.importorskip("pydantic_settings")
    first = run_job(SETTINGS, APP_OUTPUT="a")
    assert run_job(SETTINGS, "other", APP_OUTPUT="a", OUTPUT="b")[:2] == (first[0], "a--")
    assert run_job(SETTINGS, APP_OUTPUT="b")[1] == "b--"
    assert run_job(SETTINGS, APP_OUTPUT="b", ZONE="c")[1] == "bc-"
    assert run_job(SETTINGS, APP_OUTPUT="b", ZONE="c", APP_DATABASE__HOST="d")[1] == "bcd"


def test_node_restarts_for_the_directory_of_a_settings_file(run_job, tmp_path):
    pytest.importorskip("pydantic_settings")
    source = SETTINGS.replace("env_prefix", "env_file='.env', env_prefix")
    for folder in "ab":
        (tmp_path / folder).mkdir()
        (tmp_path / folder / ".env").write_text(f"APP_OUTPUT={folder}")
        assert run_job(source, folder)[1] == f"{folder}--"


def test_copies_and_the_imports_of_libraries_restart_no_node(run_job, tmp_path):
    (packages := tmp_path / "site-packages").mkdir()
    (packages / "library.py").write_text("import os\nos.getenv('OTHER'), os.getcwd()")
    source = (
        f"import sys\nsys.path.append({str(packages)!r})\nimport library, pdb, zoneinfo\n"
        "{**os.environ}, os.environ.copy(), [*os.environ.items()]\n"
        "VALUE = os.environ.setdefault('FILLED', 'eu')"
    )
    first = run_job(source, "a", OTHER="a")
    assert first[1:3] == ("eu", "eu")
    assert run_job(source, "b", OTHER="b")[:3] == first[:3]
    assert run_job(source, FILLED="eu")[:3] == first[:3]  # as if it had imported the module itself
    assert run_job(source, FILLED="us")[1:3] == ("us", "us")


def test_only_the_variables_of_an_import_outlast_its_task(cluster, tmp_path, monkeypatch):
    def report(_):
        import filling  # noqa: F401

        seen = [os.environ.get(name) for name in ("FILLED", "REMOVED", "OF_TASK")]
        os.environ["OF_TASK"] = "set"
        return seen

    (tmp_path / "filling.py").write_text(
        "import os\nos.environ['FILLED'] = 'eu'\ndel os.environ['REMOVED']"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("REMOVED", "set")
    assert cluster.map(report, range(20)) == [["eu", None, None]] * 20
    pid = cluster.submit(os.getpid).result()
    monkeypatch.setenv("FILLED", "later")
    assert cluster.submit(report, 0).result() == ["later", None, None]
    assert cluster.submit(os.getpid).result() == pid
    assert cluster.submit(lambda: os.getcwd).result() is os.getcwd
