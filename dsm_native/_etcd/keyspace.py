"""The encoding of keys and values in etcd.

    shop/pages/…   a key of region "pages" of application "shop": its type byte and its bytes
    shop/tick      written to make the replicas advance to the current revision
    shop/mark:…    the outcome of a client's latest write (receipts.py)
    shop/#…        counters and queues, which sort before the keys that hosts replicate
    dsm_native.id  random bytes that distinguish this etcd from another with the same settings

A value is a codec byte and the encoded value, as in shared memory. Names are percent-encoded, so
they contain no "/". Only the keys of regions have a second "/", and every release ignores the
others. The gateway's JSON holds bytes as base64 and 64-bit numbers as strings.
"""

from __future__ import annotations

import re
from binascii import a2b_base64, b2a_base64
from typing import Any
from urllib.parse import quote, unquote

from dsm_native._native.checkpoints.reload import key_of, value_of
from dsm_native._native.parsing import as_integer
from dsm_native._native.regions.mirror import check_pickle, encoded_key, encoded_value
from dsm_native.exceptions import CorruptError, LimitError, UsageError

ETCD_ID_KEY = b"dsm_native.id"
VALUE_BYTES_MAX = 1 << 20  # etcd accepts requests of up to 1.5 MiB
KEY_BYTES_MAX = 1 << 16  # including the type byte, as in shared memory
OPERATIONS_MAX = 128  # per transaction, with etcd's default settings
# These keys may name a class (_native/values/keys.py) that this process lacks or should not import.
_NAMES_A_CLASS = re.compile(rb"[\x04\x06].*(Enum|Flag|datetime64|timedelta64) ", re.DOTALL)


def to_base64(data: bytes) -> str:
    """Encode bytes for a request."""
    return b2a_base64(data, newline=False).decode("ascii")


def from_base64(text: str) -> bytes:
    """Decode bytes from a reply."""
    return a2b_base64(text)


def prefix_end(prefix: bytes) -> bytes:
    """Return the exclusive end of the range of keys that start with a prefix."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


def application_prefix(name: str) -> bytes:
    """Return the prefix of all etcd keys of an application."""
    return quote(name, safe="").encode() + b"/"


def region_prefix(application: bytes, region: str) -> bytes:
    """Return the prefix of all etcd keys of a region."""
    return application + quote(region, safe="").encode() + b"/"


def object_prefix(application: bytes, kind: str, name: str) -> bytes:
    """Return the prefix of all etcd keys of a counter or a queue."""
    return application + f"#{kind}:{quote(name, safe='')}:".encode()


def receipt_key(application: bytes, name: str) -> str:
    """Return the key of a receipt. Hosts watch it, so each write with one advances the replicas."""
    return to_base64(application + f"mark:{name}".encode())


def prefix_range(prefix: bytes) -> dict[str, Any]:
    """Return the range of the keys that start with a prefix."""
    return {"key": to_base64(prefix), "range_end": to_base64(prefix_end(prefix))}


def replicated_range(application: bytes) -> dict[str, Any]:
    """Return the range of an application's keys without its counters and queues."""
    return {**prefix_range(application), "key": to_base64(prefix_end(application + b"#"))}


def split_key(application: bytes, etcd_key: bytes) -> tuple[str, bytes] | None:
    """Return the region's name and the encoded key, or None if another program wrote the key."""
    region, _, key = etcd_key[len(application) :].partition(b"/")
    try:
        is_valid = len(key) <= KEY_BYTES_MAX and (
            _NAMES_A_CLASS.match(key) or encoded_key(decode_key(key)) == key
        )
        return (unquote(region.decode()), key) if is_valid else None
    except Exception:  # arbitrary bytes can fail to decode in any way
        return None


def encode_value(key: Any, value: Any, allow_pickle: bool) -> bytes:
    """Return a value as it is stored in etcd.

    Raises:
        LimitError: If the value is too large.
        ValueTypeError: If the value needs pickle, and that is not allowed.
    """
    data = encoded_value(value, allow_pickle)
    if len(data) > VALUE_BYTES_MAX:
        raise LimitError(
            f"cannot store {key!r} in etcd: its value has {len(data):,} bytes, and the limit is "
            f"{VALUE_BYTES_MAX:,}; put the data into a file or an object store, and store its name"
        )
    return data


def decode_value(data: bytes, allow_pickle: bool) -> Any:
    """Decode a stored value.

    Raises:
        CorruptError: If the data is empty.
        ValueTypeError: If the data is a pickle, and that is not allowed.
    """
    if not data:
        raise CorruptError(
            "cannot decode a value in etcd: it is empty, so another program wrote it; "
            "delete or replace the key"
        )
    check_pickle(data[0], allow_pickle)
    return value_of(data[0], bytearray(data[1:]))


def decode_key(encoded: bytes) -> Any:
    """Decode a key from its type byte and its bytes."""
    return key_of(encoded[0], encoded[1:])


def encode_key(prefix: bytes, key: Any) -> str:
    """Return the etcd key for a region's key, in base64.

    Raises:
        KeyTypeError: If the key's type is not supported.
        LimitError: If the key is too long.
    """
    encoded = encoded_key(key)
    if len(encoded) > KEY_BYTES_MAX:
        raise LimitError(
            f"cannot use a key of {len(encoded):,} bytes in etcd: the limit is {KEY_BYTES_MAX:,}; "
            "use a hash of the key"
        )
    return to_base64(prefix + encoded)


def check_version(name: str, version: Any) -> int:
    """Return the version as an int, or raise UsageError if it cannot be a version."""
    number = as_integer(version)
    if number is None or not 0 <= number < 1 << 63:
        raise UsageError(f"{name} must be a version that put() returned, or 0, not {version!r}")
    return number


def version_condition(etcd_key: str, version: int) -> dict[str, Any]:
    """Return the condition that a key has this version. 0 means that it is absent."""
    return {"key": etcd_key, "target": "MOD", "result": "EQUAL", "mod_revision": str(version)}


def put_request(etcd_key: str, data: bytes = b"", lease: str = "0") -> dict[str, Any]:
    """Return the operation of a transaction that writes a key."""
    return {"request_put": {"key": etcd_key, "value": to_base64(data), "lease": lease}}


def range_request(etcd_key: str) -> dict[str, Any]:
    """Return the operation of a transaction that reads a key."""
    return {"request_range": {"key": etcd_key}}


def delete_request(etcd_key: str) -> dict[str, Any]:
    """Return the operation of a transaction that deletes a key."""
    return {"request_delete_range": {"key": etcd_key}}


def metadata_range(etcd_key: str) -> dict[str, Any]:
    """Return the request that reads a key's version and lease without its value."""
    # etcd 3.7 omits the lease from a keys-only read, unless the result is sorted by value.
    return {"key": etcd_key, "keys_only": True, "sort_target": "VALUE"}


def versions_of(reply: dict[str, Any]) -> list[int]:
    """Return the versions found by a transaction of single-key reads. 0 means absent."""
    versions = []
    for response in reply.get("responses", ()):
        pairs = response["response_range"].get("kvs")
        versions.append(int(pairs[0]["mod_revision"]) if pairs else 0)
    return versions


def revision_of(reply: dict[str, Any]) -> int:
    """Return etcd's revision at the time of a reply."""
    return int(reply["header"]["revision"])
