"""Startup and rebalancing."""
