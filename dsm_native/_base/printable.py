"""Formats values for output, and escapes users' text so that no reader acts on it."""

from __future__ import annotations

import re

# Control characters except tab and newline, Unicode's line separators and bidirectional overrides,
# lone surrogates, and the two noncharacters that XML forbids.
_UNSAFE = re.compile(
    r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufffe\uffff]"
)


def escape_controls(text: str, backslash: str = "\\") -> str:
    """Write control characters as Python escapes. Tabs and newlines are kept.

    Args:
        text: Any text.
        backslash: The start of each escape, for formats in which a backslash must be doubled.
    """
    return _UNSAFE.sub(lambda found: backslash + ascii(found[0])[2:-1], text)


def escape_line(text: str) -> str:
    """Escape control characters and newlines, so that the text takes one line."""
    return escape_controls(text).replace("\n", "\\n")


def escape_metric(text: str, quoted: bool = False) -> str:
    """Escape a help text, or a quoted label value, for the text format of Prometheus."""
    escaped = text.replace("\\", "\\\\").replace("\n", "\\n")
    return escaped.replace('"', '\\"') if quoted else escaped


def escape_markup(text: str) -> str:
    """Escape text for an element or a quoted attribute of HTML or SVG."""
    import html  # slow to import, and rarely needed

    return html.escape(escape_controls(text))


def format_size(count: float) -> str:
    """Format a number of bytes with a binary unit."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if count < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} TiB"
