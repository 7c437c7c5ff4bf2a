"""Start node processes, set up their environment, and replace them when they exit."""
