"""Regions of objects, with their transactions, key locks and waits."""
