"""Classes and random values for comparing the record codec with pickle."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import decimal
import enum
import fractions
import pathlib
import pickle
import typing
import uuid
import zoneinfo

import numpy as np

Point = collections.namedtuple("Point", "x y")


class Pair(typing.NamedTuple):
    left: object
    right: object = 0


class TaggedPoint(Point):
    """A named tuple that also has a dict."""


class Plain:
    class Nested:
        pass


class Slotted:
    __slots__ = ("__hidden", "a", "b")


class SlotsAndDict(Slotted):
    pass


@dataclasses.dataclass
class Row:
    a: object
    b: object


@dataclasses.dataclass(frozen=True)
class FrozenRow:
    a: object
    b: object


@dataclasses.dataclass(slots=True)
class SlottedRow:
    a: object
    b: object


@dataclasses.dataclass(frozen=True, slots=True)
class FrozenSlottedRow:
    a: object
    shared: typing.ClassVar[int] = 7
    b: object


class Restored:
    def __setstate__(self, state):
        vars(self).update(state, restored=True)


class Constructed:
    def __new__(cls):
        self = super().__new__(cls)
        self.b = "from __new__"
        return self


class Doubling:
    __slots__ = ("a", "b")

    def __setattr__(self, name, value):
        object.__setattr__(self, name, [value])


class Color(enum.Enum):
    RED = 1
    BLUE = ("b", 2)
    CRIMSON = 1  # noqa: PIE796


class Level(enum.IntEnum):
    LOW = 1


class Mode(enum.StrEnum):
    FAST = "fast"


class Access(enum.Flag):
    READ = 1
    WRITE = 2


# ---- classes that only pickle can handle ---------------------------------------------------------


class Reduced(Plain):
    def __reduce__(self):
        return Reduced, (), {"a": "from __reduce__"}


def rebuild(a):
    return Row(a, "from a function")


class Rebuilt(Plain):
    def __reduce_ex__(self, protocol):
        return rebuild, ([protocol],), vars(self) or None


class Filtered(Plain):
    def __getstate__(self):
        return {"a": self.a}


class Delegating(Plain):
    def __getattr__(self, name):
        raise AttributeError(name)


class WithArguments(Plain):
    def __new__(cls, origin="constructor"):
        self = super().__new__(cls)
        self.origin = origin
        return self

    def __getnewargs__(self):
        return ("pickle",)


class Items(list):
    pass


class Text(str):
    __slots__ = ()


class Moment(datetime.datetime):
    pass


class Identifier(uuid.UUID):
    __slots__ = ()


ZONES = [
    None,
    datetime.UTC,
    datetime.timezone(datetime.timedelta(hours=-3, seconds=1), "odd"),
    datetime.timezone(datetime.timedelta(0), "Z"),
    *map(zoneinfo.ZoneInfo, {"Europe/Berlin"} & zoneinfo.available_timezones()),
]
NATIVE_CLASSES = [Plain, Plain.Nested, Slotted, SlotsAndDict, Restored, Constructed, Doubling]
NATIVE_CLASSES += [Row, FrozenRow, SlottedRow, FrozenSlottedRow]
PICKLED_CLASSES = [Reduced, Rebuilt, Filtered, Delegating, WithArguments, Items]
MEMBERS = [*Color, Level.LOW, Mode.FAST, Access.READ, Access.READ | Access.WRITE, Access(0)]
PICKLED_LEAVES = [
    Text("t"),
    Moment(2020, 1, 2),
    uuid.UUID(int=5, is_safe=uuid.SafeUUID.safe),
    fractions.Fraction(1, 3),
    pathlib.PurePath("a/b"),
    collections.OrderedDict(a=1),
    1j,
    1 << 3000,
    "\ud800",
    len,
    rebuild,
    collections.Counter("aab"),
]


def random_moment(draw):
    start = datetime.datetime(draw.choice([2, 999, 2021, 9998]), 10, 31, 2, 30)
    moment = start + datetime.timedelta(draw.randrange(2), 0, draw.choice([0, 7, 999_999]))
    return moment.replace(tzinfo=draw.choice(ZONES), fold=draw.randrange(2))


def random_hashable(draw):
    moment, number = random_moment(draw), draw.getrandbits(draw.randrange(1, 129))
    return draw.choice(
        [
            moment,
            moment.date(),
            moment.timetz(),
            datetime.timedelta(draw.randrange(-9, 9), number % 99_999, number % 7),
            decimal.Decimal(draw.choice(["-0", "1.50", "1E+30", "Infinity", number])),
            draw.choice([uuid.UUID, Identifier])(int=number),
            draw.choice(MEMBERS),
            draw.choice([number, -number, number / 7, None, True, (), Row, int]),
            draw.choice(["text", "é€", f"text {number}", b"%d" % number]),
            range(number % 5, number),
        ]
    )


class Generator:
    """Creates one value whose parts may refer to each other, also in cycles."""

    def __init__(self, draw, with_pickled):
        self.draw, self.with_pickled, self.parts = draw, with_pickled, []

    def value(self, depth=0):
        draw = self.draw
        if self.parts and draw.random() < 0.15:
            return draw.choice(self.parts)
        if self.with_pickled and draw.random() < 0.1:
            return draw.choice(PICKLED_LEAVES)
        if depth > 3 or (depth and draw.random() < 0.5):
            return self.remember(random_hashable(draw))
        return draw.choice([self.mutable, self.immutable, self.instance])(depth + 1)

    def remember(self, part):
        self.parts.append(part)
        return part

    def mutable(self, depth):
        kind = self.draw.choice([list, list, dict, dict, set, bytearray])
        container = self.remember(kind())
        for _ in range(self.draw.randrange(4)):
            if kind is dict:
                container[random_hashable(self.draw)] = self.value(depth)
            elif kind is set:
                container.add(random_hashable(self.draw))
            else:
                container.append(self.value(depth) if kind is list else 7)
        return container

    def immutable(self, depth):
        kind = self.draw.choice([tuple, frozenset, Point, Pair, TaggedPoint])
        if kind is frozenset:
            return self.remember(kind([random_hashable(self.draw), random_hashable(self.draw)]))
        items = self.value(depth), self.value(depth)
        result = self.remember(items if kind is tuple else kind(*items))
        if kind is TaggedPoint:
            result.tag = self.value(depth)
        return result

    def instance(self, depth):
        kind = self.draw.choice(NATIVE_CLASSES + PICKLED_CLASSES * self.with_pickled)
        result = self.remember(kind.__new__(kind))
        names = ["a", "b", "_Slotted__hidden"][: 3 if issubclass(kind, Slotted) else 2]
        if kind not in (FrozenSlottedRow, Filtered):
            names = self.draw.sample(names, self.draw.randrange(len(names) + 1))
        for name in names:
            object.__setattr__(result, name, self.value(depth))
        return result


def random_value(draw, with_pickled=False):
    return [Generator(draw, with_pickled).value()]


def describe(value, seen=None):
    """Return the types, contents and sharing of all parts of a value, without its own methods."""
    seen = {} if seen is None else seen
    kind = type(value)
    if kind in (int, float, bool, str, type(None)) or isinstance(value, type | enum.Enum):
        return kind, value if kind is int else repr(value)
    if id(value) in seen:
        return "reference", seen[id(value)][0]
    seen[id(value)] = len(seen), value
    if isinstance(value, np.ndarray):
        elements = describe(value.tolist(), seen) if value.dtype.hasobject else value.tobytes()
        contents = (
            describe(value.dtype, seen),
            value.shape,
            value.strides,
            value.flags.num,
            elements,
        )
    elif isinstance(value, np.generic):
        contents = value.dtype, repr(value) if value.dtype.char in "gG" else value.tobytes()
    elif isinstance(value, np.dtype):
        contents = value.char, value.byteorder, value.isbuiltin, value.__reduce__()
    elif isinstance(value, dict):
        contents = [(describe(key, seen), describe(item, seen)) for key, item in value.items()]
    elif isinstance(value, set | frozenset):  # the order depends on addresses
        contents = sorted(repr(describe(item)) for item in value)
    elif isinstance(value, list | tuple):
        contents = [describe(item, seen) for item in value]
    elif isinstance(value, datetime.datetime | datetime.time):
        contents = repr(value), describe(value.tzinfo, seen)
    else:
        contents = None if kind.__module__ == __name__ else repr(value)
    names = ("a", "b", "_Slotted__hidden", "int", "is_safe", "__dict__")
    found = [name for name in names if hasattr(value, name)]
    return kind, contents, [(name, describe(getattr(value, name), seen)) for name in found]


def through_pickle(value):
    return pickle.loads(pickle.dumps(value, 5))


def prime():
    """Let pickle see each class once, after which the codec knows its slots."""
    for kind in NATIVE_CLASSES:
        if kind is not FrozenSlottedRow:
            pickle.dumps(kind.__new__(kind))
    pickle.dumps([Point(1, 2), Pair(1), TaggedPoint(1, 2)])
