"""Bindings for `stores.SQLite`."""
