"""Idle waiters in one event loop: the delay of a message from another process, and their CPU use.

Every waiter is a task that reads its own channel. Redis serves them as a web application would,
with one pub/sub connection whose reader passes each message to the channel's task.
"""

import asyncio
import multiprocessing
import random
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import dsm_native
from benches.harness.rounds import Findings, ratio, spread
from benches.harness.targets import Target
from benches.peers import PeerAbsentError, open_peer

MESSAGES = 20  # per round
PAUSE_S = 0.001  # before each message, so that the loop is asleep
IDLE_S = 0.5  # one window of the CPU measurement
Delay = Callable[[], Awaitable[float]]


def send_on_request(requests, cluster_name: str, redis_socket: str | None) -> None:
    """Send the current time to each requested channel. This runs in another process."""
    if redis_socket:
        import redis

        client = redis.Redis(unix_socket_path=redis_socket)
    with dsm_native.attach(cluster_name) as cluster:
        for through_redis, name in iter(requests.recv, None):
            send = partial(client.publish, name) if through_redis else cluster.channel(name).put
            time.sleep(PAUSE_S)
            send(time.monotonic_ns())


@asynccontextmanager
async def clients(requests, readers: dict, through_redis: bool) -> AsyncIterator[Delay]:
    """Start a task per reader, and yield a function that returns a round's median delay in ns."""
    delays: asyncio.Queue[int] = asyncio.Queue()
    names, dice = list(readers), random.Random(1)

    async def client(receive: Callable) -> None:
        while True:
            sent = int(await receive())
            delays.put_nowait(time.monotonic_ns() - sent)

    async def median_delay() -> float:
        taken = []
        for _ in range(MESSAGES):
            requests.send((through_redis, dice.choice(names)))
            taken.append(await delays.get())
        return statistics.median(taken)

    tasks = [asyncio.create_task(client(receive)) for receive in readers.values()]
    try:
        await median_delay()  # all tasks wait after this
        yield median_delay
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def our_clients(requests, cluster, count: int):
    names = [f"client {number}" for number in range(count)]
    return clients(requests, {name: cluster.channel(name).get_async for name in names}, False)


@asynccontextmanager
async def redis_clients(requests, socket: str, count: int) -> AsyncIterator[Delay]:
    import redis.asyncio

    inboxes = {f"client {number}".encode(): asyncio.Queue() for number in range(count)}
    readers = {name: inbox.get for name, inbox in inboxes.items()}
    async with redis.asyncio.Redis(unix_socket_path=socket) as client, client.pubsub() as pubsub:
        await pubsub.subscribe(*inboxes)
        for _ in inboxes:
            await pubsub.get_message(timeout=None)  # the confirmations

        async def dispatch() -> None:
            async for message in pubsub.listen():
                inboxes[message["channel"]].put_nowait(message["data"])

        dispatcher = asyncio.create_task(dispatch())
        try:
            async with clients(requests, readers, True) as median_delay:
                yield median_delay
        finally:
            dispatcher.cancel()
            await asyncio.gather(dispatcher, return_exceptions=True)


def record(found: Findings, name: str, above: list[float], below: list[float]) -> None:
    medians = (statistics.median(delays) / 1000 for delays in (above, below))
    found.raw[name] = {"ours": above, "peer": below}
    found.figures[name] = ratio(above, below, "{:,.0f} µs against {:,.0f} µs".format(*medians))


async def against_redis(found, requests, cluster, socket: str, rounds: int, count: int) -> None:
    async with AsyncExitStack() as stack:
        ours = await stack.enter_async_context(our_clients(requests, cluster, count))
        theirs = await stack.enter_async_context(redis_clients(requests, socket, count))
        delays = [(await ours(), await theirs()) for _ in range(rounds)]
    record(found, "waiters_redis", *map(list, zip(*delays, strict=True)))


async def against_one(found, requests, cluster, rounds: int, count: int) -> None:
    """Alternate between one waiter and many. The idle windows follow the crowded rounds."""
    alone, crowded, shares = [], [], []
    for _ in range(2):
        async with our_clients(requests, cluster, 1) as median_delay:
            alone += [await median_delay() for _ in range(rounds // 2)]
        async with our_clients(requests, cluster, count) as median_delay:
            crowded += [await median_delay() for _ in range(rounds // 2)]
            for _ in range(max(1, rounds // 10)):
                cpu, started = time.process_time(), time.monotonic()
                await asyncio.sleep(IDLE_S)
                shares.append(100 * (time.process_time() - cpu) / (time.monotonic() - started))
    record(found, "waiters_crowded", crowded, alone)
    found.raw["waiters_cpu"] = shares
    found.figures["waiters_cpu"] = spread(shares, "the whole process")


def waiters(rounds: int, count: int) -> Findings:
    """Measure with `count` waiters, and with a tenth of them against Redis."""
    found, server, socket = Findings(), None, None
    try:
        server = open_peer("Redis, unix socket")
        socket = server.client.connection_pool.connection_kwargs["path"]
    except PeerAbsentError as error:
        found.unmeasured["waiters_redis"] = str(error)
    context = multiprocessing.get_context("spawn")
    received, requests = context.Pipe(False)
    try:
        with dsm_native.open(f"bench-waiters-{time.monotonic_ns()}", linger=0) as cluster:
            sender = context.Process(target=send_on_request, args=(received, cluster.name, socket))
            sender.start()
            try:
                if socket:
                    asyncio.run(
                        against_redis(found, requests, cluster, socket, rounds, count // 10)
                    )
                asyncio.run(against_one(found, requests, cluster, rounds, count))
            finally:
                requests.send(None)
                sender.join()
    finally:
        if server is not None:
            server.close()
    return found


TARGETS = (
    Target("waiters_redis", "delay of a message, 1,000 idle waiters / Redis pub/sub", 0.5, 0.2),
    Target("waiters_crowded", "delay of a message, 10,000 idle waiters / one waiter", 2.0, 1.2),
    Target("waiters_cpu", "CPU use of 10,000 idle waiters", 2.0, 0.2, "% of a core"),
)


def measure(quick: bool) -> Findings:
    if quick:
        return waiters(rounds=2, count=100)
    return waiters(rounds=20, count=10_000)
