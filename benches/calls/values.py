"""The kinds of values that programs store, each in several sizes."""

import dataclasses
import datetime
import decimal
import enum
import functools
import uuid

import numpy as np

SIZES = {"10B": 10, "1KB": 10**3, "10KB": 10**4, "100KB": 10**5, "1MB": 10**6, "10MB": 10**7}


@dataclasses.dataclass
class Point:
    x: int
    y: float


class Color(enum.Enum):
    RED = 1


class Account:
    """An ordinary class, which only pickle can serialize."""

    def __init__(self, number: int) -> None:
        self.number, self.owner = number, f"owner {number}"


def document(number: int) -> dict:
    """Return about 100 bytes of parsed JSON."""
    address = {"city": f"city {number}", "zip": 10_000 + number}
    return {"id": number, "name": f"user {number}", "tags": ["new", number % 7], "home": address}


def database_row(number: int) -> dict:
    """Return about 100 bytes with the types that a database driver returns."""
    created = datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC) + datetime.timedelta(number % 999)
    return {"id": uuid.UUID(int=number), "price": decimal.Decimal(number) / 100, "created": created}


# Each kind has a function from a number of bytes to a value of about that size, and its sizes.
KINDS = {
    "bytes": (lambda size: b"x" * size, SIZES),
    "text": (lambda size: "x" * size, SIZES),
    "unicode": (lambda size: "é" * (size // 2), ("10B", "10KB", "1MB")),
    "ndarray": (lambda size: np.ones(size // 4, "f4"), SIZES),
    "floats": (lambda size: [n / 2 for n in range(size // 8)], ("10B", "10KB", "1MB")),
    "set": (lambda size: set(range(size // 4)), ("10B", "10KB")),
    "json": (lambda size: [*map(document, range(size // 100))], ("1KB", "10KB", "1MB", "10MB")),
    "rows": (lambda size: [*map(database_row, range(size // 100))], ("1KB", "100KB")),
    "points": (lambda size: [Point(n, 2.0) for n in range(size // 20)], ("1KB", "100KB")),
}
VALUES = {
    "number": lambda: 12345,
    "pair": lambda: ("user", 7),
    "point": lambda: Point(1, 2.0),
    "account": lambda: Account(7),
    "document": lambda: document(7),
    "database_row": lambda: database_row(7),
    **{
        f"{kind}_{size}": functools.partial(create, SIZES[size])
        for kind, (create, sizes) in KINDS.items()
        for size in sizes
    },
}
KEYS = {
    "int_key": 7,
    "bytes_key": b"user:7",
    "long_key": "k" * 200,
    "tuple_key": ("user", 7),
    "uuid_key": uuid.UUID(int=7),
    "date_key": datetime.date(2026, 1, 2),
    "enum_key": Color.RED,
}


@functools.cache
def value_of(name: str) -> object:
    return VALUES[name]()
