"""Taking, storing, verifying and reading checkpoints."""
