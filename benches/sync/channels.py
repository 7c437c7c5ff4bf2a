"""Put and get of an integer on a channel, against publish and receive of iceoryx2's binding.

One process writes and reads, so no wake-up is included. The channel's history is full, so each put
also deletes a message.
"""

import ctypes
import os
import statistics
from pathlib import Path

from benches.harness.rounds import WARM_UP_ROUNDS, Findings, one_round, ratio
from benches.harness.targets import Target
from benches.peers import OURS, open_peer

ROW = "channel_put_get"
MESSAGES = 2000  # per pass


def through_channel(channel) -> None:
    put, get = channel.put, channel.get
    for number in range(MESSAGES):
        put(number)
        get()


def through_iceoryx(publisher, subscriber) -> None:
    send, receive, integer = publisher.send_copy, subscriber.receive, ctypes.c_int64
    for number in range(MESSAGES):
        send(integer(number))
        receive().payload().contents.value  # noqa: B018 - reading it is part of the work


def broadcast(cluster, rounds: int, prefix: str) -> Findings:
    """The row of channels. The names of iceoryx2's files start with `prefix`."""
    try:
        import iceoryx2
    except ImportError:
        return Findings(unmeasured={ROW: "iceoryx2 is not installed"})
    iceoryx2.set_log_level(iceoryx2.LogLevel.Error)
    config = iceoryx2.config.default()
    config.global_cfg.prefix = iceoryx2.FileName.new(prefix)
    node = iceoryx2.NodeBuilder.new().config(config).create(iceoryx2.ServiceType.Ipc)
    builder = node.service_builder(iceoryx2.ServiceName.new("bench"))
    service = builder.publish_subscribe(ctypes.c_int64).open_or_create()
    ports = service.publisher_builder().create(), service.subscriber_builder().create()
    channel = cluster.channel("bench")
    contenders = (
        one_round(lambda: (channel,), through_channel, MESSAGES),
        one_round(lambda: ports, through_iceoryx, MESSAGES),
    )
    taken = [[run()[1] for run in contenders] for _ in range(WARM_UP_ROUNDS + rounds)]
    ours, theirs = map(list, zip(*taken[WARM_UP_ROUNDS:], strict=True))
    medians = (statistics.median(times) / 1e3 for times in (ours, theirs))
    note = "ours {:.3g} µs, iceoryx2 {:.3g} µs".format(*medians)
    return Findings({ROW: ratio(ours, theirs, note)}, {ROW: {"ours": ours, "peer": theirs}})


TARGETS = (
    Target("channel_put_get", "put and get of an integer on a channel / iceoryx2", 0.5, 0.25),
)


def measure(quick: bool) -> Findings:
    prefix = f"iox2_bench_{os.getpid()}_"
    try:
        with open_peer(OURS) as ours:
            return broadcast(ours.cluster, 3 if quick else 15, prefix)
    finally:
        for path in Path("/dev/shm").glob(f"{prefix}*"):  # iceoryx2 leaves a management segment
            path.unlink()
