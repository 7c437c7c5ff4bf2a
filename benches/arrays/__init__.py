"""Arrays and data frames."""
