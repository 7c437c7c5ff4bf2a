"""Shared numeric arrays that processes read and write in place."""
