"""Caches: regions whose values are loaded once for all processes, expire and are evicted."""
