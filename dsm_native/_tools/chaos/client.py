"""A chaos client: `python -m dsm_native._tools.chaos.client CLUSTER FOLDER KEYS SIZES SEED`.

The client prints "ready" and runs until its standard input closes, the cluster shuts down, or it is
killed.
"""

from __future__ import annotations

import select
import sys
from pathlib import Path

from dsm_native._cluster.cluster import attach
from dsm_native._native import steady_time as time
from dsm_native._tools.chaos.load import Client
from dsm_native.exceptions import ClusterNotFoundError

BREATH_S = 0.001  # after every second call; the run tests faults, not throughput


def main(arguments: list[str]) -> int:
    """Run a client with the command-line arguments."""
    name, folder, keys, large, seed = arguments
    try:
        cluster = attach(name)
    # The cluster has stopped; the trial decides whether that is a violation.
    except ClusterNotFoundError:
        return 1
    with cluster:
        client = Client(cluster, Path(folder), int(keys), int(seed), large == "large")
        print("ready", flush=True)
        while client.step():
            if client.draw.random() < 0.5:
                time.sleep(BREATH_S)
            if client.calls % 16 == 0 and select.select([sys.stdin], [], [], 0)[0]:
                break
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
