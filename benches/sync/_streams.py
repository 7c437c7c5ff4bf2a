"""Whole programs that stream data between processes, with dsm_native or with pyzmq.

Usage: _streams.py PROGRAM SIDE SCALE. Each program prints a result that both sides must share.
"""

import multiprocessing
import os
import struct
import sys
import tempfile
import threading
import time

FORK = multiprocessing.get_context("fork")
SUBSCRIBERS, RECORDS, PACED_RECORDS, PACE_S = 3, 400_000, 4000, 0.0005
RECORD = struct.Struct("<4q")
CLIENTS, THREADS, CALLS = 4, 4, 2000  # the calls of each thread
FEATURES, HIDDEN, CLASSES, BATCH_MAX = 128, 256, 10, 32


def run_all(function, count: int, *arguments, meanwhile=lambda: None) -> list:
    """Call a function in forked processes, and return its results."""
    results = FORK.SimpleQueue()
    processes = [
        FORK.Process(target=lambda: results.put(function(*arguments))) for _ in range(count)
    ]
    for process in processes:
        process.start()
    meanwhile()
    for process in processes:
        process.join()
        if process.exitcode:
            sys.exit(process.exitcode)
    return [results.get() for _ in processes]


def publish(send, count: int, pace_s: float) -> None:
    for number in range(count):
        send(RECORD.pack(number, 1, 2, 3))
        if pace_s:
            time.sleep(pace_s)


def add_up(receive, count: int) -> int:
    return sum(RECORD.unpack(receive())[0] for _ in range(count))


def feed_dsm(count: int, pace_s: float) -> list:
    import dsm_native as dsm

    with dsm.open(f"streams{os.getpid()}", linger=0) as cluster:
        feed, ready = cluster.channel("feed", history=count), FORK.Barrier(SUBSCRIBERS + 1)

        def subscribe():
            ready.wait()
            return add_up(feed.get, count)

        def start():
            ready.wait()
            publish(feed.put, count, pace_s)

        return run_all(subscribe, SUBSCRIBERS, meanwhile=start)


def feed_zmq(count: int, pace_s: float, address: str) -> list:
    import zmq

    def subscribe():
        with zmq.Context() as context, context.socket(zmq.SUB) as socket:
            socket.hwm = 0
            socket.connect(address)
            socket.subscribe(b"")
            return add_up(socket.recv, count)

    def start():
        with zmq.Context() as context, context.socket(zmq.XPUB) as socket:
            socket.hwm, socket.xpub_verbose = 0, 1
            socket.bind(address)
            for _ in range(SUBSCRIBERS):
                socket.recv()
            publish(socket.send, count, pace_s)

    return run_all(subscribe, SUBSCRIBERS, meanwhile=start)


class Network:
    def __init__(self) -> None:
        import numpy as np

        random, self.np = np.random.default_rng(0), np
        self.first = random.standard_normal((FEATURES, HIDDEN), np.float32)
        self.second = random.standard_normal((HIDDEN, CLASSES), np.float32)

    def echo(self, row):
        return row

    def predict(self, rows):
        return list(self.np.maximum(self.np.stack(rows) @ self.first, 0) @ self.second)


def call_from_threads(connect, count: int) -> int:
    """Have each thread call the function that `connect` returns. Count the results' elements."""
    import numpy as np

    sizes = []

    def call_all():
        call, row = connect(), np.ones(FEATURES, np.float32)
        sizes.append(sum(call(row).size for _ in range(count)))

    threads = [threading.Thread(target=call_all) for _ in range(THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return sum(sizes)


def serve_dsm(count: int, method: str) -> list:
    import numpy as np  # noqa: F401 - the clients inherit it

    import dsm_native as dsm

    class Served(Network):
        predict = dsm.batched(BATCH_MAX)(Network.predict)

    with dsm.open(f"streams{os.getpid()}", linger=0) as cluster:
        submit = getattr(cluster.actor(Served), method)
        return run_all(call_from_threads, CLIENTS, lambda: lambda row: submit(row).result(), count)


def serve_zmq(count: int, method: str, address: str) -> list:
    import numpy as np
    import zmq

    def serve():
        network, left = Network(), CLIENTS * THREADS * count
        with zmq.Context() as context, context.socket(zmq.ROUTER) as socket:
            socket.bind(address)
            while left:
                calls = [socket.recv_multipart()]
                while method == "predict" and len(calls) < BATCH_MAX and socket.poll(0):
                    calls.append(socket.recv_multipart())
                rows = [np.frombuffer(data, np.float32) for _, data in calls]
                results = network.predict(rows) if method == "predict" else rows
                for (client, _), result in zip(calls, results, strict=True):
                    socket.send_multipart([client, result.tobytes()])
                left -= len(calls)

    def connect():
        socket = zmq.Context.instance().socket(zmq.DEALER)
        socket.connect(address)

        def call(row):
            socket.send(row.tobytes())
            return np.frombuffer(socket.recv(), np.float32)

        return call

    return run_all(call_from_threads, CLIENTS, connect, count, meanwhile=serve)


PROGRAMS = {  # the function of each side, the count and a further argument
    "echo": (serve_dsm, serve_zmq, CALLS, "echo"),
    "batched": (serve_dsm, serve_zmq, CALLS, "predict"),
    "burst": (feed_dsm, feed_zmq, RECORDS, 0),
    "paced": (feed_dsm, feed_zmq, PACED_RECORDS, PACE_S),
}


def main(program: str, side: str, scale: str) -> None:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # idle threads would spin on both sides
    ours, peer, count, argument = PROGRAMS[program]
    count = max(1, round(count * float(scale)))
    with tempfile.TemporaryDirectory() as folder:
        address = f"ipc://{folder}/socket"
        print(ours(count, argument) if side == "ours" else peer(count, argument, address))


if __name__ == "__main__":
    main(*sys.argv[1:])
