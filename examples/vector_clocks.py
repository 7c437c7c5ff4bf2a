"""Vector clocks show which edits of a document were made without knowledge of each other."""

import dsm_native as dsm


def longest(siblings: list[dsm.Sibling]) -> str:
    """Resolve a conflict by keeping the longest text."""
    return max((str(text) for text, _stamp in siblings), key=len)


def main() -> None:
    with dsm.Cluster(nodes=3, faults=True) as cluster:
        notes = cluster.region("notes", consistency="eventual", conflict=longest)
        office, train = notes.at(0), notes.at(2)

        cluster.links.partition([0, 1], [2])
        office["title"] = "Plan"
        train["title"] = "Plan for May"
        print("replicas concurrent:", office.vector_clock.concurrent_with(train.vector_clock))

        cluster.links.heal()
        office.catch_up()
        first, second = office.siblings("title")
        print("siblings concurrent:", first.vector_clock.concurrent_with(second.vector_clock))

        office["title"] = office["title"]
        (resolved,) = office.siblings("title")
        both = first.vector_clock | second.vector_clock
        print(f"{resolved.value!r} follows both:", resolved.vector_clock > both)


if __name__ == "__main__":
    main()
