"""Benchmarks by subject. README.md explains how to run them and how to add a row."""

from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
RESULTS = ROOT / "benches" / "results"
