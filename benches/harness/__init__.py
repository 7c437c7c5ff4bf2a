"""Finds, runs and reports the parts of the benchmark run."""
