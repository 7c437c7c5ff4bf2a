"""Failure reports, losses, statistics and fault injection."""
