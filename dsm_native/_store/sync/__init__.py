"""Named locks, barriers, queues and other synchronization primitives."""
