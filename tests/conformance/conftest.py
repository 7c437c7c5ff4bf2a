"""The fixture `mapping`: an empty region or cache of each kind in turn."""

from __future__ import annotations

import warnings

import pytest
from etcd_members import etcd
from mapping_kinds import KINDS
from processes import fresh_name

import dsm_native as dsm


def pytest_generate_tests(metafunc):
    chosen = [mark.args[0] for mark in metafunc.definition.iter_markers("parametrize")]
    if "kind" in metafunc.fixturenames and "kind" not in chosen:
        metafunc.parametrize("kind", KINDS)


@pytest.fixture(scope="module")
def application():
    name = fresh_name()
    with etcd(1) as members, dsm.open(f"{members.address}/{name}", host=name) as opened:
        yield opened


@pytest.fixture(scope="module")
def opened():
    """The mapping and the backing store of each kind. Tests share them, because opening is slow."""
    return {}


def open_kind(request, kind):
    opener, settings, _features = KINDS[kind]
    settings, store = dict(settings), {}
    if opener == "etcd":
        application = request.getfixturevalue("application")
        return application.region(kind, allow_pickle=True, **settings), store
    if "store" in settings:
        settings["store"] = store
    if "save" in settings:
        settings |= {"save": store.__setitem__, "delete": store.__delitem__}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # no other process can save to this dict
        return getattr(request.getfixturevalue("shared"), opener)(kind, **settings), store


@pytest.fixture
def mapping(request, opened, kind):
    if kind not in opened:
        opened[kind] = open_kind(request, kind)
    mapping, store = opened[kind]
    yield mapping
    if isinstance(mapping, dsm.Cache):
        assert mapping.flush() == {}
    mapping.clear()
    store.clear()
