"""Share a cache between workers, and load each value once even if its loader is killed.

`price` represents a slow query. The first worker is killed while running it. One waiting worker
takes over immediately, and the others receive its result.
"""

import os
import signal
import time

import dsm_native as dsm


@dsm.memoize("prices", ttl=300, max_bytes="64M")
def price(article):
    cluster = dsm.open("example.prices")
    if cluster.default.add("queries") == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.2)
    return {"article": article, "euro": 7}


def start_worker():
    pid = os.fork()
    if pid == 0:
        os._exit(price("tea")["euro"])
    return pid


if __name__ == "__main__":
    with dsm.open("example.prices") as cluster:
        workers = [start_worker() for _ in range(16)]
        ends = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in workers]
        print(f"killed: {ends.count(-9)}, answered 7 euro: {ends.count(7)}")
        print(f"queries begun: {cluster['queries']}, and for this one: {price('tea')['euro']} euro")
        print("asked again, found:", cluster["queries"] == 2)
