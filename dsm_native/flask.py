"""A Flask-Caching backend in shared memory, which all workers of a host share.

::

    app.config["CACHE_TYPE"] = "dsm_native.flask.Cache"
    app.config["CACHE_OPTIONS"] = {"cluster": "shop", "max_bytes": "256M"}

This is a separate module because Flask-Caching does not pass its configuration to a backend that
has "cachelib" in its import path.
"""

from __future__ import annotations

from typing import Any, Self

from flask_caching.backends.base import BaseCache

from dsm_native import cachelib


class Cache(cachelib.Cache, BaseCache):
    """One cache for all workers of a host, for each CACHE_KEY_PREFIX.

    CACHE_ARGS and CACHE_OPTIONS hold the arguments of `dsm_native.cachelib.Cache`. Both classes
    use the same entries.
    """

    _setting = 'CACHE_OPTIONS = {"cluster": "{}"}'

    @classmethod
    def factory(
        cls, app: Any, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]
    ) -> Self:
        """Create the backend from an application's configuration. Flask-Caching calls this."""
        return cls(*args, **{"key_prefix": config.get("CACHE_KEY_PREFIX") or "", **kwargs})
