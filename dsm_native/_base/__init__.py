"""Internal support code for the other packages: validation, aliases, threads and cleanup."""
