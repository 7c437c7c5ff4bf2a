"""Files that several processes or hosts use: their locks, descriptors and file systems."""
