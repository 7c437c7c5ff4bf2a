"""The binding of `HashTable` (csrc/hashtable/).

hash_table.pyx has the calls. It turns each batch into a *column* of 64-bit words before the first
change: columns.pxi reads Python objects, arrow_columns.pxi Arrow data, and conversions.py arrays.
"""
