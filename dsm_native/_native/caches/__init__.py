"""Bindings for caches."""
