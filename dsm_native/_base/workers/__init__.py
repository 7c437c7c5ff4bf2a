"""The settings, limits, seeds and logs that the workers of pools and of clusters share."""
