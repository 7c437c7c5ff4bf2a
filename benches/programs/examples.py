"""The examples that move large items, beside the same files with their original import."""

import re
import sys
import tempfile
from pathlib import Path

from benches import ROOT
from benches.harness.programs import Program, Row, declare_targets, measure_programs
from benches.harness.rounds import Findings

ROUNDS = 3
SIDES = ("ours", "standard")
EXAMPLES = {  # the label, the packages, and the change for a quick run
    "train_images": ("A training loop on batches of 77 MB", ["torch"], ("3, 2560", "3, 128")),
    "track_video": ("A video job on full-HD frames", [], ("= 240", "= 8")),
}


def list_programs(folder: Path) -> list[Program]:
    return [
        Program(
            name,
            label,
            {side: [sys.executable, folder / f"{side}_{name}.py"] for side in SIDES},
            [Row("time", *SIDES, 1.0, 0.5), Row("memory", *SIDES)],
            packages,
            is_short=True,
        )
        for name, (label, packages, _) in EXAMPLES.items()
    ]


TARGETS = declare_targets(list_programs(Path()))


def measure(quick: bool) -> Findings:
    with tempfile.TemporaryDirectory() as folder:
        for name, (*_, shortening) in EXAMPLES.items():
            ours = (ROOT / "examples" / f"{name}.py").read_text()
            ours = ours.replace(*shortening) if quick else ours
            standard = re.sub(r"^.*  # before: ", "", ours, flags=re.MULTILINE)
            for side, source in zip(SIDES, (ours, standard), strict=True):
                Path(folder, f"{side}_{name}.py").write_text(source)
        return measure_programs(list_programs(Path(folder)), 1 if quick else ROUNDS)
