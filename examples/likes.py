"""Count on both sides of a partition without blocking, losing or duplicating an update."""

import dsm_native as dsm


def main() -> None:
    with dsm.Cluster(nodes=3, faults=True) as cluster:
        likes = cluster.region("likes", consistency="eventual")
        here, there = likes.at(0), likes.at(2)
        here["post"] = 0
        likes.at(2).wait("post", newer_than=0)

        cluster.links.partition([0, 1], [2])
        for _ in range(100):
            here.add("post")
            there.add("post", 2)
        print("while the link is cut:", here["post"], "and", there["post"])

        cluster.links.heal()
        print("once it is whole:", *(likes.at(n).get("post", consistency="strong") for n in (0, 2)))


if __name__ == "__main__":
    main()
