"""The tests that must catch the bugs of each area, fastest first.

A test is a path below tests/ and its arguments. A path without a suffix is a C program.
"""

AREAS = {
    "raft": (
        "c/test_quorum",
        "protocols/test_raft_paper.py",
        "protocols/test_raft_core.py",
        "protocols/test_raft_reads.py",
        "protocols/test_scenarios.py",
        "protocols/test_shipped_nodes.py -k round_trip",
        "protocols/test_raft_seeds.py",
    ),
    "two_phase": (
        "c/test_two_phase_commit",
        "protocols/test_two_phase.py",
        "protocols/test_protocol_scenarios.py -k two_phase",
        "protocols/test_trials.py -k two-phase",
    ),
    "paxos": (
        "c/test_paxos",
        "protocols/test_paxos.py",
        "protocols/test_protocol_scenarios.py -k paxos",
        "protocols/test_trials.py -k paxos",
    ),
    "detector": (
        "c/test_failure_detector",
        "protocols/test_detector.py",
        "protocols/test_protocol_scenarios.py -k detector",
        "protocols/test_trials.py -k detector",
    ),
    "engine": (
        "c/test_sim_intent",
        "c/test_sim_fast_read",
        "c/test_sim_order",
        "c/test_thread_store",
        "c/test_sim_objects",
        "c/test_sim_nodes",
        "c/test_sim_move",
        "c/test_sim_move_crash",
        "c/test_sim_balance_crash",
        "c/test_crash_kill",
        "c/test_sim_crash",
        "c/test_sim_checkpoint_crash",
        "kill/step --quick",
    ),
    "cache": (
        "store/cache/test_cache.py",
        "store/cache/test_as_a_region.py",
        "store/cache/test_web_cache.py",
        "store/cache/test_eviction.py",
        "store/cache/test_storage.py",
        "kill/step_cache --quick",
    ),
    "memory": ("c/test_sim_decay_crash", "store/cache/test_full_store.py"),
    "replicas": (
        "c/test_sim_replica",
        "c/test_sim_replica_full",
        "c/test_sim_replica_crash",
        "store/regions/test_sequential_transactions.py",
        "store/regions/test_replicated.py",
        "store/regions/test_replicated_logs.py",
    ),
    "consensus": (
        "c/test_sim_consensus",
        "store/regions/test_consensus.py",
        "store/regions/test_consensus_progress.py",
    ),
    "restarts": (
        "c/test_restart",
        "c/test_sim_coordinator",
        "tasks/nodes/test_restart_rule.py -k consecutive",
    ),
    "mailboxes": ("c/test_sim_mailbox",),
    "transport": ("c/test_call_queue", "c/test_fifo", "c/test_crash_blocks"),
    "scheduler": ("tasks/scheduling/test_attempts.py", "tasks/scheduling/test_task_machine.py"),
    "queues": (
        "c/test_sim_queue",
        "c/test_sim_sync",
        "store/sync/test_queue.py",
        "store/sync/test_queue_order.py",
    ),
    "listeners": ("store/sync/test_event_loops.py", "store/regions/test_key_wait.py"),
    "channels": ("c/test_sim_channel", "store/sync/test_channels.py"),
    "key_locks": (
        "c/test_sim_key_lock",
        "store/regions/test_key_lock_records.py",
        "store/regions/test_key_lock.py",
    ),
    "arrays": (
        "c/test_sim_array_crash",
        "store/arrays/test_arrays.py",
        "store/arrays/test_array_waits.py",
        "store/arrays/test_array_kills.py",
    ),
}
