"""Managed sets compared with plain sets, and shared by processes."""

import copy
import operator
import pickle
import random

import pytest
from campaigns import choose_seed

import dsm_native as dsm

MEMBERS = [0, 1, -7, 1 << 70, "a", b"a", (1, "a"), None, frozenset({1, 2}), 2.5]
WITH_MEMBER = ["add", "add", "discard", "remove", "__contains__"]
WITH_MANY = ["union", "intersection", "difference"]
WITH_MANY += ["update", "intersection_update", "difference_update"]
WITH_ONE = ["symmetric_difference", "symmetric_difference_update"]
WITH_ONE += ["issubset", "issuperset", "isdisjoint"]
OPERATORS = ["or_", "and_", "sub", "xor", "eq", "ne", "le", "lt", "ge", "gt"]
IN_PLACE = ["ior", "iand", "isub", "ixor"]


def outcome(call, subject):
    try:
        result = call(subject)
    except KeyError as error:
        return KeyError, error.args
    return "itself" if result is subject else (type(result), result)


def choose_call(chance):
    first, second = (chance.sample(MEMBERS, chance.randint(0, 8)) for _ in range(2))
    binary = getattr(operator, chance.choice(OPERATORS))
    in_place = getattr(operator, chance.choice(IN_PLACE))
    calls = [
        operator.methodcaller(chance.choice(WITH_MEMBER), chance.choice(MEMBERS)),
        operator.methodcaller(chance.choice(WITH_MANY), *[first, second][: chance.randint(0, 2)]),
        operator.methodcaller(chance.choice(WITH_ONE), first),
        lambda members: binary(members, set(first)),
        lambda members: binary(set(first), members),
        lambda members: in_place(members, set(first)),
        lambda members: in_place(members, members),
    ]
    return chance.choice(calls)


def test_a_set_behaves_like_a_plain_one(manager):
    seed = choose_seed()
    chance = random.Random(seed)
    before = len(manager._region)
    ours, plain = manager.set(MEMBERS[:3] * 2), set(MEMBERS[:3])
    for _ in range(1000):
        call = choose_call(chance)
        assert outcome(call, ours) == outcome(call, plain), seed
        assert (ours.copy(), len(ours)) == (plain, len(plain)), seed
    ours.clear()
    assert len(manager._region) == before + 2  # the root and chunk 0


def test_copies_and_pickles(manager):
    members = manager.set("a")
    pickle.loads(pickle.dumps(members)).add("b")
    assert members == manager.set("ba")
    assert type(copy.deepcopy(members)) is set
    assert str(manager.set()) == "set()"


def test_a_set_finds_an_equal_frozen_set(manager):
    members = manager.set([frozenset("ab")])
    assert set("ba") in members
    members.remove(set("ba"))
    with pytest.raises(KeyError, match="empty set"):
        members.pop()


@pytest.mark.parametrize(
    "call",
    [
        lambda members: members.add([1]),
        lambda members: members.add({1}),
        lambda members: members.update([2, [1]]),
        lambda members: members.difference_update([1, [1]]),
        lambda members: members.update(5),
    ],
)
def test_bad_members_raise_and_change_nothing(manager, call):
    members = manager.set([1])
    with pytest.raises(TypeError):
        call(members)
    assert members == {1}


def drain(members):
    taken = []
    try:
        while True:
            taken.append(members.pop())
    except KeyError:
        return taken


def test_each_member_is_added_and_popped_once_by_concurrent_processes(shared, manager):
    members = manager.set()
    with dsm.Pool(cluster=shared) as pool:
        pool.map(members.add, [*range(300)] * 3, chunksize=100)
        assert len(members) == 300
        taken = pool.map(drain, [members] * 3, chunksize=1)
    assert sorted(member for part in taken for member in part) == [*range(300)]
