"""Update a shopping cart at two replicas concurrently, and merge them with a custom function."""

import dsm_native as dsm


def merged(siblings: list[dsm.Sibling]) -> set[str]:
    """Called by who reads, with the carts that were written without knowing of each other."""
    return set().union(*(cart for cart, _stamp in siblings))


def main() -> None:
    with dsm.Cluster(nodes=3, faults=True) as cluster:
        carts = cluster.region("carts", consistency="eventual", conflict=merged)
        phone, laptop = carts.at(0), carts.at(1)

        cluster.links.cut(0, 1)
        phone["ann"] = {"bread"}
        laptop["ann"] = {"milk", "eggs"}
        print("on the phone:", sorted(phone["ann"]), "on the laptop:", sorted(laptop["ann"]))

        cluster.links.heal()
        print("on both:", sorted(phone.get("ann", consistency="strong")))


if __name__ == "__main__":
    main()
