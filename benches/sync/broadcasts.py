"""The CPU time of one group message of Django Channels, from the sender to all 500 consumers.

The sender and the consumers have separate layers in this process. Redis's own CPU time is omitted.
"""

import asyncio
import contextlib
import statistics
import time

from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from benches.peers import PeerAbsentError, open_peer

MEMBERS = 500
MESSAGES = {
    "broadcast_large": {"type": "update", "text": "x" * 500_000},
    "broadcast_small": {"type": "update", "text": "x" * 100},
    "broadcast_rows": {"type": "update", "rows": [{"id": row, "x": 0.5} for row in range(1000)]},
}
TARGETS = (
    Target("broadcast_large", "CPU for 500 kB to 500 consumers / channels_redis", 1.0, 0.5),
    Target("broadcast_small", "CPU for 100 bytes to 500 consumers / channels_redis", 1.0, 0.5),
    Target(
        "broadcast_rows",
        "CPU for 1,000 dicts to 500 consumers / channels_redis, whose consumers share one copy",
        None,
        None,
    ),
)


@contextlib.asynccontextmanager
async def open_group(create_layer):
    """Yield a coroutine function that delivers a message to all, and returns its CPU time in ns."""
    sender, receiver, received, complete = create_layer(), create_layer(), [], asyncio.Event()

    async def consume(channel: str) -> None:
        while True:
            received.append(len(await receiver.receive(channel)))
            if len(received) == MEMBERS:
                complete.set()

    async def deliver(message: dict) -> int:
        received.clear()
        complete.clear()
        started = time.process_time_ns()
        await sender.group_send("room", message)
        await complete.wait()
        await asyncio.sleep(0.005)  # until all consumers wait again
        return time.process_time_ns() - started

    channels = [await receiver.new_channel() for _ in range(MEMBERS)]
    for channel in channels:
        await receiver.group_add("room", channel)
    tasks = [asyncio.create_task(consume(channel)) for channel in channels]
    try:
        await deliver(MESSAGES["broadcast_large"])
        yield deliver
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await sender.flush()
        await receiver.flush()


async def compare(cluster: str, socket: str, rounds: int) -> Findings:
    from channels_redis.core import RedisChannelLayer

    from dsm_native.channels import ChannelLayer

    found = Findings()
    async with (
        open_group(lambda: ChannelLayer(cluster, linger=0)) as ours,
        open_group(lambda: RedisChannelLayer([f"unix://{socket}"])) as theirs,
    ):
        for name, message in MESSAGES.items():
            times = [(await ours(message), await theirs(message)) for _ in range(rounds)]
            above, below = map(list, zip(*times, strict=True))
            medians = (statistics.median(one) / 1e6 for one in (above, below))
            found.raw[name] = {"ours": above, "peer": below}
            found.figures[name] = ratio(
                above, below, "{:.1f} ms against {:.1f} ms".format(*medians)
            )
    return found


def measure(quick: bool) -> Findings:
    from dsm_native._tools.cli.service import stop

    try:
        import channels_redis  # noqa: F401

        server = open_peer("Redis, unix socket")
    except (ImportError, PeerAbsentError) as error:
        return Findings(unmeasured=dict.fromkeys(MESSAGES, str(error)))
    cluster = f"bench-broadcasts-{time.monotonic_ns()}"
    with contextlib.closing(server):
        socket = server.client.connection_pool.connection_kwargs["path"]
        found = asyncio.run(compare(cluster, socket, 2 if quick else 15))
    stop(cluster)  # a layer never closes its cluster
    return found
