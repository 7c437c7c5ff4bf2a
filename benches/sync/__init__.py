"""Locks, queues and metrics."""
