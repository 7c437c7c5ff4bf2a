"""Where objects lie in etcd, and how: the one place that knows keys and values as bytes.

    shop/pages/…   an object of region "pages" of the application "shop": kind and bytes of its key
    shop/tick      changed by who wants to see how far his host's copy is
    dsm_native.id  random bytes, by which a host tells this etcd from one that is set up alike

A value is its codec and its bytes, as they lie in shared memory too. Names are quoted as in URLs,
so they hold no "/". The gateway's JSON has all bytes in base64, and numbers of 64 bits as texts.
"""

from __future__ import annotations

import re
from binascii import a2b_base64, b2a_base64
from typing import Any
from urllib.parse import quote, unquote

from dsm_native._native.mirror import check_pickle, encoded_key, encoded_value
from dsm_native._native.parsing import as_integer
from dsm_native._native.reload import key_of, value_of
from dsm_native.exceptions import CorruptError, LimitError, UsageError

ENGINE_ID = b"dsm_native.id"
VALUE_BYTES_MAX = 1 << 20  # etcd takes requests of 1.5 MiB
KEY_BYTES_MAX = 1 << 16  # of kind and key, as in shared memory
OPERATIONS_MAX = 128  # of one transaction, as etcd is set by default
# Keys that may name a class (_native/keys.py), which not every process has, or should import.
_OF_A_CLASS = re.compile(rb"[\x04\x06].*(Enum|Flag|datetime64|timedelta64) ", re.DOTALL)


def coded(data: bytes) -> str:
    """Bytes as the gateway wants them."""
    return b2a_base64(data, newline=False).decode("ascii")


def plain(text: str) -> bytes:
    """Bytes as the gateway gave them."""
    return a2b_base64(text)


def after(prefix: bytes) -> bytes:
    """The end of the range of all keys that begin so."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


def application_prefix(name: str) -> bytes:
    """What all keys of an application begin with."""
    return quote(name, safe="").encode() + b"/"


def region_prefix(application: bytes, region: str) -> bytes:
    """What all keys of a region begin with."""
    return application + quote(region, safe="").encode() + b"/"


def parts_of(application: bytes, place: bytes) -> tuple[str, bytes] | None:
    """(region, encoded key) of an object's place; None if another program has put it there."""
    region, _, key = place[len(application) :].partition(b"/")
    try:
        ours = len(key) <= KEY_BYTES_MAX and (
            _OF_A_CLASS.match(key) or encoded_key(key_from(key)) == key
        )
        return (unquote(region.decode()), key) if ours else None
    except Exception:  # it can be anything
        return None


def value_bytes(key: Any, value: Any, allow_pickle: bool) -> bytes:
    """The value as it is stored. LimitError, ValueTypeError."""
    data = encoded_value(value, allow_pickle)
    if len(data) > VALUE_BYTES_MAX:
        raise LimitError(
            f"{key!r}: the value takes {len(data):,} bytes, and etcd is for values of at most "
            f"{VALUE_BYTES_MAX:,}; put it into a file or an object store, and its name here"
        )
    return data


def value_from(data: bytes, allow_pickle: bool) -> Any:
    """The value that is stored so. ValueTypeError if it is a pickle and must not be."""
    if not data:
        raise CorruptError("the value is empty: another program has put it there")
    check_pickle(data[0], allow_pickle)
    return value_of(data[0], bytearray(data[1:]))


def key_from(encoded: bytes) -> Any:
    """The key whose kind and bytes these are."""
    return key_of(encoded[0], encoded[1:])


def place_of(prefix: bytes, key: Any) -> str:
    """Where the object of a key lies, coded. KeyTypeError, LimitError."""
    encoded = encoded_key(key)
    if len(encoded) > KEY_BYTES_MAX:
        raise LimitError(f"a key of {len(encoded):,} bytes; {KEY_BYTES_MAX:,} are possible")
    return coded(prefix + encoded)


def check_version(name: str, version: Any) -> int:
    """The version, if it can be one."""
    number = as_integer(version)
    if number is None or not 0 <= number < 1 << 63:
        raise UsageError(f"{name} must be a version that put() returned, or 0, not {version!r}")
    return number


def unchanged(place: str, version: int) -> dict[str, Any]:
    """The condition that an object has that version; 0: that there is none."""
    return {"key": place, "target": "MOD", "result": "EQUAL", "mod_revision": str(version)}


def versions_of(answer: dict[str, Any]) -> list[int]:
    """The versions that the ranges of one key each of a transaction have found."""
    found = []
    for response in answer.get("responses", ()):
        kvs = response["response_range"].get("kvs")
        found.append(int(kvs[0]["mod_revision"]) if kvs else 0)
    return found


def revision_of(answer: dict[str, Any]) -> int:
    """The revision that an answer is of."""
    return int(answer["header"]["revision"])
