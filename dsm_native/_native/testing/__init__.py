"""Bindings of the protocol cores, for `dsm_native.testing` and its simulator.

Modules:
    raft              Raft
    paxos             Paxos and CASPaxos
    two_phase         two-phase commit
    detector          failure detection and membership
    replicas          conflict resolution, quorums and digests
"""
