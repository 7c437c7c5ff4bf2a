"""A consistent-hash ring shards keys over servers, and places the stripes of a cluster."""

import dsm_native as dsm


def main():
    keys = [f"user:{number}" for number in range(100_000)]
    ring = dsm.HashRing(["a", "b", "c"], virtual_nodes=160)
    before = ring.node_for_many(keys)
    ring.add_node("d")
    moved = [new for old, new in zip(before, ring.node_for_many(keys), strict=True) if new != old]
    print(f"a fourth server takes {len(moved) / len(keys):.0%} of the keys")
    print("every moved key went to:", set(moved))

    with dsm.Cluster(nodes=3, replication_factor=2) as cluster:
        users = cluster.region("users")
        users["user:7"] = "Ada"
        primary = users.nodes_for("user:7")[0]
        cluster.remove_node(primary)
        print("nodes on the cluster's ring:", len(cluster.ring))
        print("user:7 left the removed node:", primary not in users.nodes_for("user:7"))


if __name__ == "__main__":
    main()
