"""A grid search over a scikit-learn pipeline on a frame: the joblib backend against loky.

Both have their default settings, and their workers have already started.
"""

from functools import partial
from importlib.util import find_spec

import numpy as np

from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from benches.tasks.compute import WORKERS, alternate

ROW = "task_pipeline"
WHAT = "joblib backend: grid search of a scikit-learn pipeline on a frame"
TARGETS = (Target(ROW, f"{WHAT} / loky", 1.05, None),)
COMPARISONS = (Comparison(WHAT, ROW, "dsm", {"peer": "loky"}, 1),)


def search(frame, backend: str) -> None:
    """Run twelve fits and the refit, and then ten predictions."""
    import joblib
    from sklearn.compose import make_column_transformer
    from sklearn.linear_model import Ridge
    from sklearn.model_selection import GridSearchCV
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import OneHotEncoder, StandardScaler

    import dsm_native.joblib_backend  # noqa: F401

    *numbers, category = frame.columns
    columns = make_column_transformer((StandardScaler(), numbers), (OneHotEncoder(), [category]))
    grid = {"ridge__alpha": [0.1, 1, 10, 100]}
    with joblib.parallel_config(backend):
        model = GridSearchCV(make_pipeline(columns, Ridge()), grid, cv=3, n_jobs=WORKERS)
        model.fit(frame, frame.x0 + 1)
        for _ in range(10):
            model.predict(frame[:50])


def measure(quick: bool) -> Findings:
    if absent := [package for package in ("sklearn", "pandas") if not find_spec(package)]:
        return Findings(unmeasured={ROW: f"{absent[0]}: not installed"})
    import pandas as pd

    random = np.random.default_rng(0)
    frame = pd.DataFrame(random.normal(size=(4000, 20))).add_prefix("x")
    frame["category"] = random.choice(list("abcdefg"), len(frame))
    sides = (partial(search, frame, backend) for backend in ("dsm_native", "loky"))
    seconds = alternate(*sides, 1 if quick else 11)
    return Findings({ROW: ratio(seconds["dsm"], seconds["peer"])}, {ROW: seconds})
