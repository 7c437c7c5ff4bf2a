"""Show that causal consistency orders a question before its answer, and eventual does not.

Each of three nodes has a replica of the feed, and the reader uses the third. The script cuts the
link between the first and third nodes for a while, so the answer overtakes the question.
"""

import dsm_native as dsm


def main() -> None:
    with dsm.Cluster(nodes=3, faults=True) as cluster:
        for level in ("causal", "eventual"):
            feed = cluster.region(level, consistency=level, anti_entropy_interval=None)
            ann, bob, cid = (feed.at(node) for node in feed.members)
            cluster.links.cut(0, 2)
            ann["question"] = "Where do we meet?"
            bob.wait("question", newer_than=0)
            bob["answer"] = "At the station."
            try:
                cid.wait("answer", newer_than=0, timeout=0.3 if level == "causal" else None)
            except dsm.WaitTimeoutError:  # the replica holds it back until the question arrives
                cluster.links.heal()
                cid.wait("answer", newer_than=0)
            print(f"{level}: Cid reads {cid['answer']!r}, and before it {cid.get('question')!r}")


if __name__ == "__main__":
    main()
