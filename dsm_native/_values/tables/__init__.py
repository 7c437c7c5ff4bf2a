"""`HashTable`, whose memory is a growing file of `arrays/memory_files.py`."""
