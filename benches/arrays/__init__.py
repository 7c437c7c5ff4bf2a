"""Arrays, data frames and bulk loads."""
