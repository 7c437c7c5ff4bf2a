"""Regions of objects, transactions over them, and locks and waits by key."""
