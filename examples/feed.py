"""Show that causal consistency orders a question before its answer, and eventual does not.

Each of three nodes has a replica of the feed, and the reader uses the third. The script delays the
link between the first and third nodes to simulate a slow network.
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
