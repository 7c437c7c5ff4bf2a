"""Programs whose tasks call threaded libraries, beside joblib and the standard pool.

The side "limited" is a standard pool whose initializer calls threadpoolctl. Without that, the
standard pool can take minutes.
"""

import math
import sys
from pathlib import Path

from benches.harness.programs import Program, Row, declare_targets, measure_programs
from benches.harness.rounds import Findings

TIME_LIMIT_S = 900
ROUNDS = 3
SCRIPT = Path(__file__).with_name("_numeric.py")
SIDES = ("fork", "joblib", "forkserver", "limited", "standard")
PROGRAMS = {  # the label and the package
    "least_squares": ("Least squares, numpy", "numpy"),
    "eigenvalues": ("Eigenvalues, numpy", "numpy"),
    "exponentials": ("Matrix exponentials, SciPy", "scipy"),
    "boosting": ("Gradient boosting, scikit-learn", "sklearn"),
    "clusters": ("k-means, scikit-learn", "sklearn"),
    "transformer": ("Transformer layer, PyTorch", "torch"),
}
ROWS = (
    Row("time", "fork", "joblib", 0.75, 0.5),
    Row("time", "forkserver", "joblib", 1.1),
    Row("time", "fork", "limited"),
    Row("memory", "fork", "joblib", 1.0),
)


def is_close(first: bytes, second: bytes) -> bool:
    """Compare two printed numbers. The number of threads changes their rounding."""
    return math.isclose(float(first), float(second), rel_tol=1e-5)


def list_programs(scale: float) -> list[Program]:
    return [
        Program(
            f"numeric_{name}",
            label,
            {side: [sys.executable, SCRIPT, name, side, scale] for side in SIDES},
            ROWS,
            packages=(package, "joblib", "threadpoolctl"),
            stoppable=["standard"],
            is_same=is_close,
        )
        for name, (label, package) in PROGRAMS.items()
    ]


TARGETS = declare_targets(list_programs(1))


def measure(quick: bool) -> Findings:
    return measure_programs(list_programs(0 if quick else 1), 1 if quick else ROUNDS)
