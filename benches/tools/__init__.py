"""Commands beside the main run. Each is started with `python -m benches.tools.NAME`."""
