"""A question and its answer, read at a third place: causal keeps them in order, eventual does not.

Three nodes, each with a copy of the feed. The link between the first and the third is slow, as it
may be between two machines; here it is slowed on purpose.
"""

import dsm_native as dsm


def main() -> None:
    with dsm.Cluster(nodes=3, faults=True) as cluster:
        cluster.links.delay(0, 2, ms=300)
        for level in ("causal", "eventual"):
            feed = cluster.region(level, consistency=level)
            ann, bob, cid = (feed.at(node) for node in feed.members)
            ann["question"] = "Where do we meet?"
            bob.wait("question", newer_than=0)
            bob["answer"] = "At the station."
            cid.wait("answer", newer_than=0)
            print(f"{level}: Cid reads {cid['answer']!r}, and before it {cid.get('question')!r}")


if __name__ == "__main__":
    main()
