"""Arrays in anonymous shared memory, and their passage between processes."""
