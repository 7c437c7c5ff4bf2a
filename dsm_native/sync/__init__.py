"""Locks, barriers, queues and their like, which processes share by name."""
