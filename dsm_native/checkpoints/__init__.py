"""Checkpoints: taken of a running cluster, kept in files, verified, and read again."""
