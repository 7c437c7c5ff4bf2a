"""Replication and consensus."""
