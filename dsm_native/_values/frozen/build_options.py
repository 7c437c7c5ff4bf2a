"""The options with which a frozen file is built. Opening a file imports this module."""

from __future__ import annotations

from typing import Any

from dsm_native.exceptions import ArgumentTypeError, UsageError


class BuildOptions:
    """The checked arguments of `save_frozen` and `open_frozen`."""

    def __init__(self, attributes: Any, exclude: Any, stream: Any, progress: Any) -> None:
        if attributes is not False or type(exclude) is not tuple or exclude:
            from dsm_native._values.frozen.api import check_options

            exclude = check_options(attributes, exclude)
        if not any(stream is kind for kind in (None, dict, list, set)):
            raise ArgumentTypeError(
                f"stream must be one of the types dict, list and set, not {stream!r:.80}"
            )
        if stream is not None and attributes:
            raise UsageError(
                "cannot freeze a stream with attributes=True: each item is frozen completely; "
                "omit one of the two options"
            )
        if not (progress is None or type(progress) is bool or callable(progress)):
            raise ArgumentTypeError(f"progress must be a bool or a function, not {progress!r}")
        self.attributes: bool = attributes
        self.exclude: tuple[str, ...] = exclude
        self.stream: type | None = stream
        self.progress = progress

    def describe(self) -> dict[str, Any]:
        """Return the entries of the manifest."""
        stream = self.stream and self.stream.__name__
        return {"attributes": self.attributes, "exclude": self.exclude, "stream": stream}

    def match(self, manifest: dict[str, Any]) -> bool:
        """Return whether a file was built with these options. An older one has no `stream`."""
        described = self.describe()
        return [*map(manifest.get, described)] == [*described.values()]
