"""TLS with a private CA, client certificates, and passwords, against a real etcd."""

from __future__ import annotations

import pickle
import shutil
import subprocess
import types
from concurrent.futures import ThreadPoolExecutor

import pytest
from etcd_members import ETCD, free_ports
from processes import eventually, fresh_name

import dsm_native as dsm
from dsm_native._etcd.keyspace import prefix_range, to_base64
from dsm_native._tools.cli import service

ALL_KEYS = {"permType": "READWRITE", "key": to_base64(b"shop/"), "range_end": to_base64(b"shop0")}
ID_KEY = {"permType": "READWRITE", "key": to_base64(b"dsm_native.id")}


def issue(folder, name, subject, *options):
    command = (
        f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 "
        f"-keyout {name}.key -out {name}.crt -subj {subject}"
    )
    subprocess.run([*command.split(), *options], cwd=folder, check=True, capture_output=True)


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    """An etcd that demands a client certificate and a password."""
    if ETCD is None or shutil.which("openssl") is None:
        pytest.skip("etcd and openssl are needed")
    folder = tmp_path_factory.mktemp("secure")
    signed = ["-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "subjectAltName=IP:127.0.0.1"]
    issue(folder, "ca", "/CN=ca")
    issue(folder, "stranger", "/O=stranger")
    for name, subject in ("server", "/O=server"), ("client", "/O=client"), ("named", "/CN=web"):
        issue(folder, name, subject, *signed)
    port, peer = free_ports(2)
    command = (
        f"--data-dir=data --listen-client-urls=https://127.0.0.1:{port} "
        f"--advertise-client-urls=https://127.0.0.1:{port} "
        f"--listen-peer-urls=http://127.0.0.1:{peer} --cert-file=server.crt --key-file=server.key "
        f"--trusted-ca-file=ca.crt --client-cert-auth --bcrypt-cost=4 "
        f"--heartbeat-interval=20 --election-timeout=200"
    )

    def url(user="", cert="client", ca="ca", name="shop"):
        files = f"&cert={folder}/{cert}.crt&key={folder}/{cert}.key" if cert else ""
        return f"etcd://{user}@127.0.0.1:{port}/{name}?cacert={folder}/{ca}.crt{files}"

    with subprocess.Popen([ETCD, *command.split()], cwd=folder, stderr=subprocess.DEVNULL) as etcd:
        try:
            with dsm.open(url("root:root"), lock_timeout=30) as root:
                root["before"] = 1  # a password is accepted before authentication is enabled
                for path, body in (
                    ("user/add", {"name": "root", "password": "root"}),
                    ("user/grant", {"user": "root", "role": "root"}),
                    ("user/add", {"name": "web", "password": "s3cret/@"}),
                    ("role/add", {"name": "web"}),
                    ("role/grant", {"name": "web", "perm": ALL_KEYS}),
                    ("role/grant", {"name": "web", "perm": ID_KEY}),
                    ("user/grant", {"user": "web", "role": "web"}),
                    ("enable", {}),
                ):
                    root._gateway.change(f"/v3/auth/{path}", body)
                yield types.SimpleNamespace(url=url, root=root)
        finally:
            etcd.kill()


def test_all_calls_work_and_tokens_are_renewed(secure):
    with dsm.open(secure.url("web:s3cret%2F%40"), host=fresh_name()) as shop:
        near = shop.region("a", consistency="sequential")
        assert "s3cret" not in repr(shop) + repr(near) + shop.url
        for number in range(2):
            with near.lock("n") as lock:
                near.put("n", number, ttl=600, while_held=lock)
            assert near["n"] == pickle.loads(pickle.dumps(shop.region("a")))["n"] == number
            token = shop._gateway._token
            body = {"name": "web", "password": "s3cret/@"}  # this invalidates the user's tokens
            secure.root._gateway.change("/v3/auth/user/changepw", body)
            assert near.add("count") == near["count"] == number + 1
            assert shop._gateway._token != token


def test_queues_need_no_further_permission(secure):
    with dsm.open(secure.url("web:s3cret%2F%40")) as shop, ThreadPoolExecutor(1) as thread:
        jobs = shop.queue("jobs")
        item = thread.submit(jobs.get, timeout=60)
        eventually(lambda: jobs._watchers.get()._state, "the consumer watches the queue")
        jobs.put(shop.counter("done").add())
        assert item.result() == 1


def test_user_of_one_region_can_add_without_a_mark(secure):
    permission = {**ALL_KEYS, **prefix_range(b"narrow/default/")}
    secure.root._gateway.change("/v3/auth/role/grant", {"name": "web", "perm": permission})
    with dsm.open(secure.url("web:s3cret%2F%40", name="narrow")) as shop:
        assert [shop.default.add("n"), shop.default.add("n")] == [1, 2]


def test_password_from_a_file_or_the_environment(secure, tmp_path, monkeypatch):
    (tmp_path / "password").write_text("s3cret/@\n")
    with dsm.open(f"{secure.url('web')}&password_file={tmp_path}/password") as shop:
        assert shop["before"] == 1
    monkeypatch.setenv("DSM_ETCD_PASSWORD", "s3cret/@")
    with dsm.open(secure.url("web")) as shop:
        assert shop["before"] == 1


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({}, "(user name is empty|permission denied)"),
        ({"user": "web:wrong"}, "authentication failed"),
        ({"user": "web:s3cret%2F%40", "name": "other"}, "permission denied"),
        ({"ca": "stranger"}, "certificate verify failed"),
        ({"cert": None}, "alert"),
        ({"cert": "stranger"}, "alert"),
        ({"cert": "named"}, "common name"),
    ],
)
def test_denied_access_names_its_cause(secure, settings, cause):
    with dsm.open(secure.url(**settings), host=fresh_name(), lock_timeout=30) as shop:
        with pytest.raises(dsm.UsageError, match=f"{cause}.*Nothing was changed"):
            shop["a"] = 1
        with pytest.raises(dsm.UsageError, match=cause):
            shop.region("a", consistency="eventual")


@pytest.mark.parametrize(
    "rest",
    ["/shop?tls=yes", "/shop?key=k", "/shop?cacert=/missing", "/shop?password=s3cret", ":x/shop"],
)
def test_bad_urls_are_rejected_without_showing_the_password(rest):
    with pytest.raises(dsm.UsageError) as caught:
        dsm.open(f"etcd://web:s3cret@127.0.0.1{rest}")
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    "start",
    ["etcd://localhost:1/a?", "etcd://localhost:1/a#", "etcd://web:a/", "etcd:/web:", "web:"],
)
def test_a_malformed_url_does_not_show_the_password(start):
    with pytest.raises(dsm.UsageError) as caught:
        dsm.open(f"{start}s3cret@127.0.0.1:1/shop")
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize("user", ["web", "web@example"])
def test_neither_text_nor_pickles_contain_the_password(user):
    rest = "@127.0.0.1:1/shop?tls=false"
    url = f"etcd://{user}:s3cret{rest}"
    with dsm.open(url) as shop:
        assert shop.url == f"etcd://{user}{rest}"
        assert "s3cret" not in repr(shop) + repr(shop.region("a"))
        assert b"s3cret" not in pickle.dumps([shop, shop.region("a"), shop.lock("b")])
        assert pickle.loads(pickle.dumps(shop)) is shop
    for call in (dsm.attach, service.stop, lambda url: service.start(url, None, None, False, id)):
        with pytest.raises(dsm.UsageError, match=r":\*\*\*@127"):
            call(url)
