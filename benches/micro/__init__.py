"""The pytest-benchmark modules that `make microbench` runs."""
