"""Escapes users' text, so that a terminal or an XML reader shows it instead of acting on it."""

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


def escape_markup(text: str) -> str:
    """Escape text for an element or a quoted attribute of HTML or SVG."""
    import html  # slow to import, and rarely needed

    return html.escape(escape_controls(text))
