"""The command line reads text as people type it, and prints users' text as text."""

from __future__ import annotations

import io
import json
import sys
from xml.etree import ElementTree

import pytest
from prometheus_client.parser import text_string_to_metric_families

import dsm_native as dsm
from dsm_native._store.regions.trace import TracedMessage, chart
from dsm_native._tools.cli.syntax import parse_duration, parse_input, parse_key, parse_value
from dsm_native.cli import main
from dsm_native.prometheus import Counter

LITERALS = {
    "42": 42, "-7": -7, "+5": 5, "0": 0, "0.5": 0.5, "0e0": 0.0, "1e3": 1000.0, "0xff": 255,
    "1_000": 1000, "42\r": 42, "(1+2j)": 1 + 2j, "True": True, "None": None, "'42'": "42",
    "b'x'": b"x", "'a # b'": "a # b", "(1,000)": (1, 0), "'till',1": ("till", 1), "1, 2": (1, 2),
    "{1, 2}": {1, 2}, "{'a': None}": {"a": None}, "[1,2]": [1, 2], r'"a\/b"': "a/b",
    r'"\ud83d\ude00"': "😀", r'"\x41"': "A", "true": True, "null": None,
    ' {"a": [true, null]}\r\n': {"a": [True, None]}, '\ufeff{"a": 1}': {"a": 1},
    "640, 480": (640, 480), "0, 0": (0, 0), "-1, 0.5": (-1, 0.5), "(1, 000)": (1, 0),
    "'é', '000', 0": ("é", "000", 0), "(1, 2), [\n3], None": ((1, 2), [3], None),
}  # fmt: skip
TEXTS = [
    "1,000", "1,000.50", "-1,5", "1,2,3", "1,", "42 #1", "[1] # one", "12e345", "1e-400", "007",
    "00", "+4915112345678", "(42)", "- 5", "...", '"a" "b"', "NaN", "Infinity", "2026-01-02", "",
    '{"a": 1,', "(" * 5000, "-" * 100_000 + "1", "9" * 5000,
    "1, 000", "1 ,000", "1 , 000", "1,\t000", "-1, 000.50", "2, 500, 000", "9, 00", "1, 05.5",
    "'é', 1,000", "(1), 000", "1, 2, ...", "1, 12e345", "1, 1e-400", "1, +4915112345678",
    "1, - 5", '"a" "b", 1',
]  # fmt: skip


@pytest.mark.parametrize("text", LITERALS)
def test_a_literal_is_converted(text):
    assert repr(parse_value(text)) == repr(LITERALS[text])


@pytest.mark.parametrize("text", TEXTS, ids=lambda text: text[:16])
def test_other_text_stays_whole(text):
    assert parse_value(text) == parse_key(text) == text


@pytest.mark.parametrize("text", ["[" * 100_000, "[1e999]", f"[{'9' * 5000}]"], ids="abc")
def test_json_that_cannot_be_represented_is_refused(text):
    with pytest.raises(dsm.UsageError, match="--raw"):
        parse_value(text)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_standard_input_as_editors_save_it(encoding, newline):
    def parse(text):
        return parse_input(text.replace("\n", newline).encode(encoding))

    assert parse('\n{"é":\n\ntrue}\n\n') == {"é": True}
    assert parse("é\n\n42\n") == "é\n\n42\n"


def test_standard_input_in_utf_16_is_refused():
    with pytest.raises(dsm.UsageError, match="encoding is UTF-16"):
        parse_input("[1]".encode("utf-16"))


def test_binary_and_raw_input_is_unchanged():
    for data in (b"\xff", b"\xfe\x00\x01", b"\x89PNG\r\n"):
        assert parse_input(data) == data
    assert parse_input(b"\0\r\n") == "\0\r\n"
    assert parse_input(b"\xef\xbb\xbf[1]\r\n", raw=True) == "\ufeff[1]\r\n"


def test_durations_take_units(capsys):
    assert list(map(parse_duration, ["2", "1e-3", "500ms", "2 S", "1.5h"])) == [
        2,
        1e-3,
        0.5,
        2,
        5400,
    ]
    for text in ("1,5", "nan", "s"):
        with pytest.raises(SystemExit):
            main(["top", "any", "--interval", text])
        assert "is not a duration" in capsys.readouterr().err


def test_put_and_keys(shared, capsys, monkeypatch):
    where = ["-r", "typed", shared.name]
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"\xef\xbb\xbf[null]\r\n")))
    for words in (["'1001'", "1,000"], ["1002", "-"], ["true", "true"], ["10a", "42", "--raw"]):
        assert main(["put", *where, *words]) == 0
    assert dict(shared.region("typed")) == {
        "1001": "1,000",
        1002: [None],
        "true": True,
        "10a": "42",
    }
    assert main(["keys", *where, "10*"]) == 0
    assert sorted(capsys.readouterr().out.split()) == ["'1001'", "1002", "10a"]


def test_checkpoints_in_the_home_directory(shared, tmp_path, monkeypatch, name):
    monkeypatch.setenv("HOME", str(tmp_path))
    shared["saved"] = 1
    assert main(["checkpoint", shared.name, "~/saved"]) == main(["verify", "~/saved"]) == 0
    assert (tmp_path / "saved").is_dir()
    assert main(["restore", "~/saved", f"{name}-n0", "--nodes", "1"]) == 0
    try:
        with dsm.attach(f"{name}-n0") as restored:
            assert restored["saved"] == 1
    finally:
        assert main(["stop", f"{name}-n0"]) == 0


def test_control_characters_are_escaped(shared, capsys, monkeypatch):
    text = "a\x1b[2J\r\x9b\u2028\u202e"
    escaped = r"a\x1b[2J\r\x9b\u2028\u202e"
    shared.region(text)[text] = text
    Counter("typed", text, ["label"], cluster=shared, registry=None).labels(text).inc()

    def run(*words):
        main(words)
        return "".join(capsys.readouterr())

    with shared.lock(text), shared.region(text).lock(text):
        for words in (["stat"], ["top", "--once"], ["keys", "-r", text]):
            assert escaped in run(*words, shared.name)
    assert text not in run("verify", text)
    families = {
        one.name: one for one in text_string_to_metric_families(run("metrics", shared.name))
    }
    assert families["typed"].samples[0].labels == {"label": escaped}
    assert any(text in sample for sample in json.loads(run("metrics", shared.name, "--json")))
    assert run("get", shared.name, "-r", text, text) == text + "\n"
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert run("get", shared.name, "-r", text, text) == escaped + "\n"


def test_a_chart_is_well_formed_whatever_its_text():
    text = "</text>&\0\x1b\udc80\uffff"
    svg = ElementTree.fromstring(chart([TracedMessage(0, 1, 0, 1, text, {})], text).encode())
    assert list(svg.itertext()).count(r"</text>&\x00\x1b\udc80\uffff") == 2
