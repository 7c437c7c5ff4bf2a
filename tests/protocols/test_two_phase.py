"""Two-phase commit, one side at a time, against naive twins; R* section 3 names the rules."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st
from two_phase import Coordinator, Options, Participant, TwoPhaseMessage

VOTE_TIMEOUT_US = 100
VOTES = st.sampled_from(["yes", "no"])


class TwinCoordinator:
    """The first phase as plainly as it can be written: sets, and no time but the deadline."""

    def __init__(self, participants):
        self.participants = set(participants)
        self.agreed = set()
        self.state = "preparing"

    def vote(self, source, vote):
        if self.state != "preparing":
            return
        if vote == "no":
            self.state = "aborted"
        else:
            self.agreed.add(source)
            if self.agreed == self.participants:
                self.state = "deciding"

    def tick(self, now):
        if self.state == "preparing" and now >= VOTE_TIMEOUT_US:
            self.state = "aborted"


EVENTS = st.one_of(
    st.tuples(st.just("vote"), st.integers(0, 3), VOTES),
    st.tuples(st.just("tick"), st.integers(0, 40), st.just("")),
)


@given(
    st.sets(st.integers(0, 3), min_size=1),
    st.lists(EVENTS, max_size=25),
    st.sampled_from(["committed", "aborted"]),
)
def test_a_coordinator_like_its_naive_twin(participants, events, held):
    options = Options(vote_timeout_us=VOTE_TIMEOUT_US, resend_us=30)
    coordinator, twin = Coordinator(1, 9, participants, options), TwinCoordinator(participants)
    assert {message.target for message in coordinator.begin(0)} == participants
    now, voted, told = 0, {}, []
    for kind, number, vote in events:
        if kind == "tick":
            now += number
            messages = coordinator.tick(now)
            twin.tick(now)
        elif number in participants:
            vote = voted.setdefault(number, vote)  # never in two ways
            messages = coordinator.receive(TwoPhaseMessage(number, 9, "vote", 1, vote))
            twin.vote(number, vote)
        else:
            continue
        assert coordinator.decide == (twin.state == "deciding")
        if coordinator.decide:
            # No participant learns of a commit until the coordinator's write is confirmed.
            assert messages == ()
            messages = coordinator.decided(held)
            twin.state = held
        told += [coordinator.outcome] if coordinator.outcome != "none" else []
        assert coordinator.state == ("preparing" if twin.state == "preparing" else "done")
        assert {"preparing": "none"}.get(twin.state, twin.state) == coordinator.decision
        allowed = {"preparing": "prepare", "committed": "commit", "aborted": "abort"}[twin.state]
        assert {message.kind for message in messages} <= {allowed}
    assert told == ([] if twin.state == "preparing" else [twin.state])


PARTICIPANT_EVENTS = ("prepare", "commit", "abort", "yes", "no")
# The state transitions. Any other input is refused and changes nothing.
PARTICIPANT = {
    ("working", "prepare"): ("asked", ""),
    ("working", "abort"): ("aborted", ""),
    ("asked", "prepare"): ("asked", ""),
    ("asked", "abort"): ("aborted", ""),
    ("asked", "yes"): ("prepared", "vote yes"),
    ("asked", "no"): ("aborted", "vote no"),
    ("prepared", "prepare"): ("prepared", "vote yes"),
    ("prepared", "commit"): ("committed", "acknowledge "),
    ("prepared", "abort"): ("aborted", ""),
    ("committed", "prepare"): ("committed", "acknowledge "),
    ("committed", "commit"): ("committed", "acknowledge "),
    ("aborted", "prepare"): ("aborted", "vote no"),
    ("aborted", "abort"): ("aborted", ""),
}


@pytest.mark.parametrize("first", PARTICIPANT_EVENTS)
def test_a_participant_like_its_table(first):
    for events in product([first], *[PARTICIPANT_EVENTS] * 4):
        follow_the_table(events)


def follow_the_table(events):
    side = Participant(1, 2, 0)
    for event in events:
        before = side.state
        expected = PARTICIPANT.get((before, event))
        try:
            if event in ("yes", "no"):
                messages = side.vote(event)
            else:
                messages = side.receive(TwoPhaseMessage(0, 2, event, 1))
        except ValueError:
            assert expected is None
            assert side.state == before
            continue
        assert expected == (side.state, "".join(f"{m.kind} {m.vote}" for m in messages))
        assert side.vote_wanted == (side.state == "asked" and before == "working")


def test_participant_that_forgot_its_prepare_accepts_the_commit():
    side = Participant(1, 2, 0)
    commit = TwoPhaseMessage(0, 2, "commit", 1)
    with pytest.raises(ValueError, match="."):
        side.receive(commit)
    side.recover()
    assert side.receive(commit) == (TwoPhaseMessage(2, 0, "acknowledge", 1),)
    assert side.state == "committed"


def test_arguments_outside_their_range_are_refused():
    with pytest.raises(ValueError, match="0 to 63, not 64"):
        Coordinator(1, 0, [64], Options())
    with pytest.raises(ValueError, match="documented range"):
        Coordinator(1, 0, [], Options())
