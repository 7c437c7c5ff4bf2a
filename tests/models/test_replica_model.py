"""Checks all interleavings and kill points of small programs, and that broken rules fail."""

from __future__ import annotations

import pytest
from replica_model import RULES, Model, find_violation

WRITERS = {
    "sequential": [
        (0, [("put", "x", 1), ("add", "n", 1)]),
        (1, [("add", "n", 1), ("delete", "x")]),
    ],
    "causal": [(0, [("put", "x", 1), ("put", "y", 2)]), (1, [("delete", "x"), ("put", "x", 3)])],
}
FEED = [
    (0, [("put", "question", "why?")]),
    (1, [("get", "question"), ("put", "answer", "because")]),
    (2, [("get", "answer"), ("get", "question")]),
]


def first_wrong(model, start):
    return next((problem for world in model.ends(start) if (problem := find_violation(world))), "")


@pytest.mark.parametrize("level", ["sequential", "causal"])
def test_replicas_agree_and_no_acknowledged_write_is_lost(level):
    model = Model(level)
    assert not first_wrong(model, model.start(2, WRITERS[level], kills=1))
    assert model.met > 1_000


def answered_without_question(model):
    """Return whether a process reads an answer and then misses the question that caused it."""
    return any(
        world.processes[1].results[0] == ("question", "why?")
        and world.processes[2].results == (("answer", "because"), ("question", None))
        for world in model.ends(model.start(3, FEED, kills=0))
    )


def test_one_run_distinguishes_causal_from_eventual():
    assert not answered_without_question(Model("causal"))
    assert answered_without_question(Model("eventual"))


@pytest.mark.parametrize("rule", RULES)
def test_each_rule_is_needed(rule):
    if rule == "answers wait":
        assert answered_without_question(Model("causal", rule))
        return
    level = "causal" if rule == "deletions are remembered" else "sequential"
    model = Model(level, rule)
    assert first_wrong(model, model.start(2, WRITERS[level], kills=1))
