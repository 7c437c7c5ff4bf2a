"""Shared arrays: memory of numbers that processes read and write in place."""
