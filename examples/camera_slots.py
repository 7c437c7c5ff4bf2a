"""Pass a camera's frames to workers through the slots of one shared array, without a copy.

Two workers measure the frames, a writer stores the results in order, and a viewer shows the newest.
The camera, a worker and the writer are each killed once, and the pool starts them again.
"""

import contextlib
import os
import signal
import tempfile

import dsm_native as dsm
import dsm_native.mp as mp

FRAMES, SLOTS = 100, 4


def crash_once(state, stage):
    if state.add(f"steps of {stage}") == 20:
        os.kill(os.getpid(), signal.SIGKILL)


def camera(slots, state, jobs, shown):
    for number in range(state["written"], FRAMES):
        written, version = state.wait("written", newer_than=0)
        while number >= written + SLOTS:  # the slot is still in use
            written, version = state.wait("written", newer_than=version)
        if number == state["captured"]:  # after a restart, the earlier frames are only sent again
            slots[number % SLOTS] = number  # or: capture.read(slots[number % SLOTS])
            state["captured"] = number + 1
        crash_once(state, "camera")
        jobs.put(number)
    jobs.join()
    jobs.shutdown()


def worker(slots, state, jobs, shown):
    with contextlib.suppress(dsm.QueueShutDownError):
        while True:
            with jobs.take() as number:
                crash_once(state, "worker")
                if number >= state["written"]:  # a frame may come twice
                    state["result", number] = int(slots[number % SLOTS].mean())


def writer(slots, state, jobs, shown):
    for number in range(state["written"], FRAMES):
        result, _ = state.wait(("result", number), newer_than=0)
        crash_once(state, "writer")
        with open(state["path"], "r+b") as file:  # at its position, so a repetition is harmless
            os.pwrite(file.fileno(), bytes([result]), number)
        shown.put((number, slots[number % SLOTS, ::8, ::8]))
        state["written"] = number + 1
        del state["result", number]


def viewer(slots, state, jobs, shown):
    while (preview := shown.get(newest=True))[0] < FRAMES - 1:
        pass  # a slow display skips frames, and delays no other stage
    return preview[0]


if __name__ == "__main__":
    with (
        dsm.Cluster(nodes=1) as cluster,
        mp.Pool(5, retries=1) as pool,
        tempfile.NamedTemporaryFile() as file,
    ):
        slots, state = dsm.zeros((SLOTS, 1080, 1920), "uint8"), cluster.region("state")
        state.update(captured=0, written=0, path=file.name)
        jobs, shown = cluster.queue("jobs", acknowledge=True), cluster.channel("shown", history=1)
        stages = camera, worker, worker, writer, viewer
        calls = [pool.apply_async(stage, (slots, state, jobs, shown)) for stage in stages]
        print("last shown:", [call.get() for call in calls][-1])
        print("in order:", list(file.read()) == list(range(FRAMES)))
