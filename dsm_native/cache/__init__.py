"""Caches that all processes share: one loader per key, and what happens when it is killed."""
