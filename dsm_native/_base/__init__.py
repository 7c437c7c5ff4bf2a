"""Internal support code that the other packages share: validation, aliases, threads, clean-up."""
