"""Find a moving object in each frame of a full-HD video, and draw a box around it.

A reader puts the frames into a queue, two workers mark them, and the program writes them in order.
Each process uses a frame in the shared memory in which it has arrived.
"""

import os

import numpy as np

import dsm_native.mp as mp  # before: import multiprocessing as mp

FRAMES, WORKERS, SIZE = 240, 2, 80


def read_video(frames):
    background = np.random.default_rng(0).integers(0, 128, (1080, 1920, 3), "u1")
    for number in range(FRAMES):
        frame = background.copy()
        frame[4 * number : 4 * number + SIZE, 4 * number : 4 * number + SIZE] = 255
        frames.put((number, frame))
    for _ in range(WORKERS):
        frames.put(None)


def mark_objects(frames, marked):
    for number, frame in iter(frames.get, None):
        is_bright = frame[::4, ::4, 0] > 200
        top, left = (4 * int(is_bright.any(axis).argmax()) for axis in (1, 0))
        box = frame[top : top + SIZE, left : left + SIZE]
        box[[0, -1]] = box[:, [0, -1]] = 255, 0, 0
        marked.put((number, frame, left))


if __name__ == "__main__":
    frames, marked = mp.Queue(4), mp.Queue(4)
    stages = [mp.Process(target=read_video, args=(frames,))]
    stages += [mp.Process(target=mark_objects, args=(frames, marked)) for _ in range(WORKERS)]
    for stage in stages:
        stage.start()
    early, track = {}, []
    with open(os.devnull, "wb") as encoder:  # in place of a pipe to ffmpeg
        for wanted in range(FRAMES):
            while wanted not in early:
                number, *early[number] = marked.get()
            frame, left = early.pop(wanted)
            encoder.write(frame)
            track.append(left)
    for stage in stages:
        stage.join()
    print(f"{len(track)} frames; the object moved from x = {track[0]} to x = {track[-1]}")
