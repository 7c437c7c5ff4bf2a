"""Programs that create a managed object, or a whole manager, for each batch and then drop it."""

from benches.harness import container
from benches.harness.rounds import Findings

PROGRAM = """
def work(target, size):
    {store}

def run_tasks(target, size):
    pool.starmap(work, [(target, size)] * 2)

def run_processes(target, size):
    processes = [mp.Process(target=work, args=(target, size)) for _ in range(2)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()

if __name__ == "__main__":
    with mp.Manager() as manager, mp.Pool(2) as pool:
        for _ in range(2 if QUICK else ({batches})):
            target = {create}
            run_{runner}(target, {size})
            assert {count} == 2
"""
LIST = {"create": "manager.list()", "store": "target.append(b'x' * size)", "count": "len(target)"}
DICT = {"create": "manager.dict()", "store": "target[os.urandom(8)] = b'x' * size"}
QUEUE = {"create": "manager.Queue()", "store": "target.put(b'x' * size)", "count": "target.qsize()"}
USUAL = LIST | {"runner": "tasks", "batches": 40, "size": 4_000_000}
# The standard manager would take minutes. Fewer batches can only lower its peak, and so the bound.
MANY = "10_000 if mp.__name__ == 'dsm_native.mp' else 200"
PROGRAMS = {
    "mp_batches_list": ("a new managed list for each of 40 batches of 8 MB", {}),
    "mp_batches_dict": ("a new managed dict for each of these batches", DICT),
    "mp_batches_queue": ("a new managed queue for each of these batches", QUEUE),
    "mp_batches_manager": (
        "a new manager for each of these batches",
        {"create": "mp.Manager().list()"},
    ),
    "mp_batches_processes": (
        "a new managed list and new processes for each of these batches",
        {"runner": "processes"},
    ),
    "mp_batches_many": (
        "a new managed list for each of 10,000 batches of 80 kB",
        {"batches": MANY, "size": 40_000},
    ),
}
TARGETS = tuple(container.declare_row(row, what) for row, (what, _) in PROGRAMS.items())


def measure(quick: bool) -> Findings:
    scripts = {
        row: "import os" + PROGRAM.format_map(USUAL | changes)
        for row, (_, changes) in PROGRAMS.items()
    }
    return container.compare_scripts(scripts, quick)
