"""Identifies the batch job of a process, from the variables that the schedulers document."""

from __future__ import annotations

import contextlib
import os
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Mapping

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


def _read_first_job(pid: int | str) -> str | None:
    """Return the job in which a process was started, or None if that is unknown."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/environ", "rb") as file:
        entries = (entry.partition("=") for entry in os.fsdecode(file.read()).split("\0"))
        variables = {name: value for name, _, value in entries}
        # Each node has this variable, unless it has exited or changed its title.
        if pid == "self" or "PYTHONPATH" in variables:
            return find_job(variables)
    return None


def describe_other_job(cluster: str, node_pid: int) -> str:
    """Return the error message for a submitter if a node runs in another job, or else ""."""
    theirs, own = _read_first_job(node_pid), find_job()
    if theirs in (None, own) or theirs == _read_first_job("self"):
        return ""
    return (
        f"cannot submit a task to cluster {cluster!r}: this process runs {_describe(own)}, but "
        f"the nodes were started {_describe(theirs or '')}, whose CPUs and limits the task would "
        f"get; {PRIVATE_CLUSTER}"
    )
