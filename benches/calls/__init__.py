"""One benchmark row for every public method.

`tools/cliffs.py` and `micro/test_calls.py` measure the rows.
"""
