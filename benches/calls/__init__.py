"""One benchmark row for every public method. `cliffs.py` and `test_calls.py` measure the rows."""
