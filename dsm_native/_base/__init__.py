"""Internal support code for the other packages: validation, threads and cleanup."""
