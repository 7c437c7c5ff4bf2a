"""Programs whose pool returns 20 MB results faster than they are read, in a default container.

Each program's peak memory is compared with that of the standard pool or executor. A loop either
sleeps or computes in Python, which also slows the standard pipe. Further programs show the time
that holding results back costs: two read nothing, and two hold each result until the next arrives.
"""

import subprocess
import sys
import time

from benches.harness import container
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target

IMPORTS = {
    "ours": "from dsm_native.mp import Pool, ProcessPoolExecutor",
    "standard": "from multiprocessing import Pool\n"
    "from concurrent.futures import ProcessPoolExecutor",
}
PRELUDE = """
import asyncio, queue, threading, time
from concurrent.futures import as_completed, wait
SIZE, COUNT = (4000, 2) if QUICK else (20_000_000, 40)
def load_bytes(number): return b"x" * SIZE
def load_list(number): return list(range(SIZE // 40))
def load_array(number):
    import numpy
    return numpy.full(SIZE // 8, number)
def load_frame(number):
    import pandas
    return pandas.DataFrame(load_array(number).reshape(-1, 4))
seen = []
def write(result):
    seen.append(len(result))
    time.sleep(0.04)
def compute(result):
    seen.append(len(result))
    end = time.thread_time() + 0.02
    while time.thread_time() < end: sum(range(200))
def main():
{}
    assert len(seen) == COUNT
if __name__ == "__main__": main()
"""
PROGRAMS = {
    "as_completed": (
        "submit and as_completed of arrays",
        """
    with ProcessPoolExecutor(2) as executor:
        for future in as_completed([executor.submit(load_array, n) for n in range(COUNT)]):
            compute(future.result())""",
    ),
    "map": (
        "an executor's map of lists",
        """
    with ProcessPoolExecutor(2) as executor:
        for result in executor.map(load_list, range(COUNT)): write(result)""",
    ),
    "apply_async": (
        "apply_async of data frames",
        """
    import pandas
    with Pool(2) as pool:
        results = [pool.apply_async(load_frame, [n]) for n in range(COUNT)]
        while results: write(results.pop(0).get())""",
    ),
    "map_async": (
        "many calls of map_async",
        """
    with Pool(2) as pool:
        results = [pool.map_async(load_bytes, [n, n + 1]) for n in range(0, COUNT, 2)]
        while results: list(map(compute, results.pop(0).get()))""",
    ),
    "callback": (
        "callbacks that feed a thread during join",
        """
    results = queue.Queue()
    with Pool(2) as pool:
        writer = threading.Thread(target=lambda: [write(results.get()) for _ in range(COUNT)])
        writer.start()
        for n in range(COUNT): pool.apply_async(load_bytes, [n], callback=results.put)
        pool.close(), pool.join(), writer.join()""",
    ),
}
UNREAD = """
    with ProcessPoolExecutor(2) as executor:
        seen.extend(executor.submit(load_bytes, n) for n in range(COUNT))
        {}"""
TIMED = {
    "mp_unread_wait": UNREAD.format("wait(seen)"),
    "mp_unread_polling": UNREAD.format("while not all(f.done() for f in seen): time.sleep(0.01)"),
    "mp_held_asyncio": """
    async def fetch(executor):
        for n in range(COUNT // 2):
            result = await asyncio.wrap_future(executor.submit(load_bytes, n))
            seen.append(len(result))
    async def fetch_all(executor): await asyncio.gather(fetch(executor), fetch(executor))
    with ProcessPoolExecutor(2) as executor: asyncio.run(fetch_all(executor))""",
    "mp_held_callback": """
    results = queue.Queue()
    with Pool(2) as pool:
        for n in range(COUNT): pool.apply_async(load_bytes, [n], callback=results.put)
        window = []
        for n in range(COUNT):
            window = [*window[-1:], results.get()]
            seen.append(len(window[-1]))""",
}

TARGETS = (
    *(container.declare_row(f"mp_results_{row}", what) for row, (what, _) in PROGRAMS.items()),
    Target("mp_unread_wait", "futures.wait for 20 MB results / standard executor", 1, None),
    Target("mp_unread_polling", "polling for 20 MB results / standard executor", 1.5, None),
    Target("mp_held_asyncio", "two coroutines await 20 MB results / standard executor", 1, None),
    Target("mp_held_callback", "a window over 20 MB results of callbacks / standard pool", 1, None),
)


def time_script(source: str) -> float:
    start = time.perf_counter()
    subprocess.run([sys.executable, "-c", source], check=True)
    return time.perf_counter() - start


def measure(quick: bool) -> Findings:
    scripts = {f"mp_results_{row}": PRELUDE.format(body) for row, (_, body) in PROGRAMS.items()}
    found = container.compare_scripts(scripts, quick, IMPORTS)
    for row, program in TIMED.items():
        start = "import multiprocessing\nmultiprocessing.set_start_method('fork')"
        body = f"{start}\nQUICK = {quick}{PRELUDE.format(program)}"
        seconds = {side: [time_script(f"{header}\n{body}")] for side, header in IMPORTS.items()}
        found.raw[row] = seconds
        found.figures[row] = ratio(seconds["ours"], seconds["standard"])
    return found
