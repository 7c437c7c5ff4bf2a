"""The four cache strategies. A task stands for another process that uses the same cache."""

import threading

import pytest

import dsm_native as dsm

pytestmark = pytest.mark.dsm_cluster(nodes=1)
decoded = threading.Event()


def decode(name):
    decoded.set()
    return name


class Watched(str):
    """A value that reports when this process decodes it."""

    def __reduce__(self):
        return decode, (str(self),)


@pytest.fixture
def database(tmp_path):
    return dsm.stores.SQLite(tmp_path / "shop.db", "users")


def test_write_through_saves_before_the_put_returns(dsm_cluster, database):
    users = dsm_cluster.cache("users", store=database, write="through")
    dsm_cluster.submit(users.put, "ada", "admin").result()
    assert database["ada"] == "admin"


def test_write_back_saves_later(dsm_cluster, database):
    users = dsm_cluster.cache("users", store=database, write="back", flush_delay=600)
    users["ada"] = "admin"
    assert "ada" not in database
    users.flush()
    assert database["ada"] == "admin"


def test_write_invalidate_drops_the_local_object(dsm_cluster):
    users = dsm_cluster.cache("users", live=True, on_change="invalidate")
    users["ada"] = {"role": "guest"}
    assert users["ada"] is users["ada"]
    dsm_cluster.submit(users.put, "ada", {"role": "admin"}).result()
    assert users["ada"] == {"role": "admin"}


def test_write_update_decodes_the_new_value_before_the_next_read(dsm_cluster):
    users = dsm_cluster.cache("users", live=True, on_change="update")
    users["ada"] = "guest"
    assert users["ada"] == "guest"
    dsm_cluster.submit(lambda: users.put("ada", Watched("admin"))).result()
    assert decoded.wait(30)
    assert users["ada"] == "admin"
