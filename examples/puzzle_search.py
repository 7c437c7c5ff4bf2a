"""Search all positions of the 8-puzzle, breadth first, with one visited set for all workers.

`claim` gives each new position to exactly one task. With `once`, a task that is killed and retried
gets the same positions again, so none is lost.
"""

from itertools import compress, count

import dsm_native as dsm
import dsm_native.mp as mp

SOLVED = "12345678_"
POSITIONS_PER_TASK = 2000


def move_gap(position):
    gap = position.index("_")
    sideways = [gap + step for step in (-1, 1) if 0 <= gap % 3 + step < 3]
    for place in gap - 3, gap + 3, *sideways:
        if 0 <= place < 9:
            tiles = list(position)
            tiles[gap], tiles[place] = tiles[place], "_"
            yield "".join(tiles)


def expand(visited, positions, name):
    following = [moved for position in positions for moved in move_gap(position)]
    return list(compress(following, visited.claim(following, once=name)))


def main():
    visited, frontier = dsm.HashTable(str), [SOLVED]
    visited.claim(frontier)
    with mp.Pool(retries=1) as pool:
        for depth in count():
            tasks = [
                (visited, frontier[start : start + POSITIONS_PER_TASK], (depth, start))
                for start in range(0, len(frontier), POSITIONS_PER_TASK)
            ]
            if not (found := [new for part in pool.starmap(expand, tasks) for new in part]):
                break
            frontier = found
    print(f"{len(visited):,} positions; the hardest {len(frontier)} need {depth} moves")


if __name__ == "__main__":
    main()
