"""Chaos testing: run a recorded workload, inject faults, and check the results.

`dsm chaos` calls `chaos.run(Plan(...))`. `load` defines the clients' workload, and `injectors`
injects the faults. `trial` runs both, waits for the cluster to recover, and checks that histories
are linearizable, money is conserved, array blocks are not torn and structures are intact.
"""

from dsm_native._tools.chaos.injectors import INJURIES
from dsm_native._tools.chaos.plan import Plan
from dsm_native._tools.chaos.report import Report
from dsm_native._tools.chaos.trial import run

__all__ = ["INJURIES", "Plan", "Report", "run"]
