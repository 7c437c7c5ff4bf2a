"""Tasks and maps."""
