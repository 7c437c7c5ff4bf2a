"""Programs that keep more in a manager than the /dev/shm of a default container holds."""

from benches.harness import container
from benches.harness.rounds import Findings

APPEND = """
def work(results, number):
    results.append(bytes([number % 256]) * 1_000_000)

if __name__ == "__main__":
    count = 3 if QUICK else {count}
    with mp.Manager() as manager:
        results, pool = manager.list(), mp.Pool(2)
        for number in range(count):
            pool.apply_async(work, (results, number))
        pool.close()
        pool.join()
        assert len(results) == count
"""
DICT = """
def work(results, number):
    results[number] = bytes([number % 256]) * 10_000

if __name__ == "__main__":
    count = 3 if QUICK else 10_000
    with mp.Manager() as manager, mp.Pool(2) as pool:
        results = manager.dict()
        pool.starmap(work, [(results, number) for number in range(count)])
        assert len(results) == count
"""
QUEUE = """
def work(images, number):
    images.put(bytes([number]) * (1920 * 1080 * 3))

if __name__ == "__main__":
    count = 2 if QUICK else 32
    with mp.Manager() as manager, mp.Pool(2) as pool:
        images = manager.Queue()
        pool.starmap(work, [(images, number) for number in range(count)])
        assert sorted(images.get()[0] for _ in range(count)) == list(range(count))
"""
REPLACE = """
if __name__ == "__main__":
    size = 1000 if QUICK else 100_000_000
    with mp.Manager() as manager:
        shared = manager.Namespace()
        for number in range(4):
            shared.frame = bytes([number]) * size
            assert shared.frame[-1] == number
"""
PROGRAMS = {
    "mp_container_list": ("tasks append 100 MB to a managed list", APPEND.format(count=100)),
    "mp_container_long_list": ("tasks append 1 GB to a managed list", APPEND.format(count=1000)),
    "mp_container_dict": ("tasks put 10,000 values of 10 kB in a managed dict", DICT),
    "mp_container_queue": ("tasks put 32 full-HD images in a managed queue", QUEUE),
    "mp_container_namespace": ("a value of 100 MB in a namespace is replaced", REPLACE),
}
TARGETS = tuple(container.declare_row(row, what) for row, (what, _) in PROGRAMS.items())


def measure(quick: bool) -> Findings:
    return container.compare_scripts({row: source for row, (_, source) in PROGRAMS.items()}, quick)
