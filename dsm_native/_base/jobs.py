"""Identifies the batch job of a process, from the variables that the schedulers document."""

from __future__ import annotations

import contextlib
import os
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Mapping

from dsm_native._base.log import warn

# Slurm, PBS and Flux give each task of an array its own id. LSF and Grid Engine add an index.
_VARIABLES = (
    ("SLURM_JOB_ID",),
    ("PBS_JOBID",),
    ("FLUX_JOB_ID",),
    ("LSB_JOBID", "LSB_JOBINDEX"),
    ("LSB_JOBID",),
    ("JOB_ID", "SGE_TASK_ID"),  # other programs also set JOB_ID
)
PRIVATE_CLUSTER = "give each job its own cluster, with dsm.Cluster() or with its id in the name"


def find_job(variables: Mapping[str, str] | None = None) -> str:
    """Return the job's id, or "" outside a job. `variables` defaults to this process's own."""
    variables = os.environ if variables is None else variables
    for names in _VARIABLES:
        if all(map(variables.get, names)):
            return ".".join(variables[name] for name in names).removesuffix(".undefined")
    return ""


def _describe(job: str) -> str:
    return f"in batch job {job!r}" if job else "outside any batch job"


def warn_of_other_job(cluster: str, node_pid: int) -> None:
    """In a submitter, warn once if a node was started in another job."""
    with contextlib.suppress(OSError), open(f"/proc/{node_pid}/environ", "rb") as file:
        entries = (entry.partition("=") for entry in os.fsdecode(file.read()).split("\0"))
        variables = {name: value for name, _, value in entries}
        # Each executed node has this variable, unless it has exited or changed its title.
        if "PYTHONPATH" in variables and (theirs := find_job(variables)) != (own := find_job()):
            warn(
                "this process runs %s, but the nodes of cluster %r were started %s, so its tasks "
                "get their variables, directory, CPUs and limits from there; %s",
                _describe(own), cluster, _describe(theirs), PRIVATE_CLUSTER,
                once=("other job", cluster),
            )  # fmt: skip
