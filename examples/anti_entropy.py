"""A replica silently misses updates, and anti-entropy repairs just those keys."""

import dsm_native as dsm


def main() -> None:
    with dsm.Cluster(nodes=3, faults=True) as cluster:
        stock = cluster.region("stock", consistency="eventual", anti_entropy_interval=None)
        near, far = stock.at(0), stock.at(2)
        near.update({f"item:{number}": 10 for number in range(20_000)})

        cluster.faults.drop_updates(stock, node=2, count=3)
        near["item:1"] = 9
        near.add("item:2", 5)
        del near["item:3"]
        far.catch_up()
        keys = ["item:1", "item:2", "item:3"]
        print("before:", near.get_many(keys), far.get_many(keys))

        report = stock.anti_entropy()
        print(f"repaired {report.keys_repaired} of {len(near):,} keys")
        print("after:", near.get_many(keys), far.get_many(keys))


if __name__ == "__main__":
    main()
