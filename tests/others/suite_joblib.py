"""joblib's tests of `Parallel`, with the backend "dsm_native" in place of "loky"."""

import re
from importlib.util import find_spec
from pathlib import Path

import pytest

pytest.importorskip("joblib", reason="not run: joblib is not installed")

import dsm_native.joblib_backend  # noqa: E402, F401

CLUSTER = """
import dsm_native.joblib_backend
cluster = dsm_native.Cluster(nodes=2)
from joblib import Parallel,"""

file = Path(find_spec("joblib").submodule_search_locations[0], "test", "test_parallel.py")
text = re.sub(r"""(["'])loky\1""", '"dsm_native"', file.read_text())
text = text.replace("\nfrom joblib import Parallel,", CLUSTER)  # in scripts
text = text.replace('("dsm_native", True)', '("dsm_native", False)')  # several calls at once work
exec(compile(text, file, "exec"))
parallel.DEFAULT_BACKEND = "dsm_native"  # noqa: F821
