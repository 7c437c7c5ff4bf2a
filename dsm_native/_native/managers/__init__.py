"""The storage of `mp.Manager`'s dicts and lists. entries.pyx includes all other files."""
