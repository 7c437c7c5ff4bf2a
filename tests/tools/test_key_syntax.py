"""`dsm keys` prints each string so that the other commands read the same key."""

from hypothesis import example, given, settings, strategies

from dsm_native._tools.cli.syntax import format_key, parse_key

TOKENS = [
    *"019_.eEjx+-,#()[]{}'\" :/abr", "0x", "True", "None", "...", "set", "UUID",
    "\uff53et", "datetime", ".date(1,1,1)", ".timezone.utc", "1j", "()",
]  # fmt: skip


@settings(max_examples=1000, deadline=None)
@given(strategies.lists(strategies.sampled_from(TOKENS), max_size=6).map("".join))
@example("1e-5")
@example("-1+(2j)")
@example("datetime.timezone.utc")
def test_a_written_string_reads_back_and_has_quotes_only_if_needed(key):
    parsed = parse_key(key)
    needs_quotes = type(parsed) is not str or parsed != key
    assert format_key(key) == (repr(key) if needs_quotes else key)
