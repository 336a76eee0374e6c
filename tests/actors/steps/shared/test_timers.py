"""Timeouts: their minimum, their growth with measured times, their bounds, and what happens at half of them and at the
end."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actors.steps.shared.timers import AdaptiveTimeouts, Backoff

FLOOR = 2.0
FIRST = 12.0
"""Six times the shortest timeout, before anything is measured."""


def waits(*measured: float) -> AdaptiveTimeouts:
    """Waits of the kind `kind`, of which these many seconds were measured, one after the other."""
    made = AdaptiveTimeouts(FLOOR)
    for seconds in measured:
        made.start(100.0, "before", "kind", "")
        made.done(100.0 + seconds, "before")
    return made


@pytest.mark.parametrize(
    ("measured", "patience"),
    [
        ((), 12.0),
        ((0.5,), 5.0),  # ten times 0.5
        ((0.1,), 2.0),  # ten times 0.1 is below the shortest timeout
        ((0.5, 0.7), 7.0),  # the longest counts
        ((1.0, 0.5), 9.9),  # and fades by a hundredth: 10 * 0.99
        ((1.0, 0.5, 0.5), 9.801),  # 10 * 0.99 * 0.99
        ((1.0, 50.0), 20.0),  # a wait that a fault made long counts for twice the longest before it
        ((1.0, 2.0), 20.0),
        ((0.01, 50.0), 4.0),  # at least for twice a tenth of the shortest timeout: 10 * 2 * 0.2
        ((0.3, 50.0), 6.0),
    ],
    ids=str,
)
def test_timeouts_follow_measured_times(measured: tuple[float, ...], patience: float) -> None:
    assert waits(*measured).timeout("kind") == pytest.approx(patience)


def test_each_kind_is_measured_by_itself() -> None:
    one = waits(0.5)
    assert (one.timeout("kind"), one.timeout("other")) == (5.0, FIRST)


@pytest.mark.parametrize(("depth", "seconds"), [(1, 12.0), (3, 36.0), (0, 12.0), (-2, 12.0)])
def test_a_timer_that_contains_others_has_the_timeout_of_all(depth: int, seconds: float) -> None:
    one = AdaptiveTimeouts(FLOOR)
    assert one.timeout("kind", depth) == seconds
    one.start(5.0, "key", "kind", "", depth)
    assert one.next_deadline() == 5.0 + seconds


@pytest.mark.parametrize(("depth", "patience"), [(1, 30.0), (3, 10.0), (0, 30.0)])
def test_the_time_of_a_nested_wait_is_shared_by_those_it_contains(depth: int, patience: float) -> None:
    one = AdaptiveTimeouts(FLOOR)
    one.start(0.0, "key", "kind", "", depth)
    one.done(3.0, "key", depth)
    assert one.timeout("kind") == pytest.approx(patience)


@given(st.lists(st.floats(0.0, 1e6), max_size=30))
def test_timeouts_have_a_minimum_and_no_single_wait_more_than_doubles_them(measured: list[float]) -> None:
    """The first measurement is bounded by the first deadline: a wait beyond it has expired and counts for nothing."""
    one, most = AdaptiveTimeouts(FLOOR), 10 * FIRST
    for seconds in measured:
        one.start(0.0, "key", "kind", "")
        over = bool(one.expired(seconds))
        one.done(seconds, "key")
        if not over:
            assert FLOOR <= one.timeout("kind") <= most * 1.000001
            most = 2 * one.timeout("kind")


def test_a_timer_can_be_lengthened_by_a_factor() -> None:
    one = waits(0.5)
    one.start(10.0, "key", "kind", "", 2, times=3.0)
    assert one.next_deadline() == 10.0 + 3 * 2 * 5.0


def test_a_timer_of_a_given_length_teaches_nothing() -> None:
    one = AdaptiveTimeouts(FLOOR)
    one.after(10.0, "key", 0.5, "text")
    assert one.next_deadline() == 10.5
    one.done(10.1, "key")
    assert one.timeout("") == one.timeout("kind") == FIRST
    assert one.next_deadline() is None


def test_expired_timers_are_returned_once_and_the_longest_overdue_first() -> None:
    one = AdaptiveTimeouts(FLOOR)
    one.after(0.0, "a", 5.0, "for a")
    one.after(1.0, "b", 3.0, "for b")
    one.after(0.0, "c", 9.0, "for c")
    assert one.expired(3.9) == []
    assert one.expired(8.0) == [("b", "for b (waited 7 s)"), ("a", "for a (waited 8 s)")]
    assert (one.is_running("b"), one.is_running("c")) == (False, True)
    assert one.expired(9.0) == [("c", "for c (waited 9 s)")], "at the very moment"
    assert one.expired(99.0) == []


def test_an_expired_cancelled_or_unknown_timer_teaches_nothing() -> None:
    one = AdaptiveTimeouts(FLOOR)
    one.start(0.0, "late", "kind", "")
    one.expired(FIRST)
    one.done(13.0, "late")
    one.start(0.0, "cancelled", "kind", "")
    one.cancel("cancelled")
    one.cancel("unknown")
    one.done(0.5, "cancelled")
    assert one.timeout("kind") == FIRST
    assert one.next_deadline() is None


def test_a_timer_that_starts_again_under_its_key_replaces_the_first() -> None:
    one = AdaptiveTimeouts(FLOOR)
    one.start(0.0, "key", "kind", "")
    one.start(4.0, "key", "kind", "")
    assert one.next_deadline() == 16.0


def test_a_timer_with_progress_gets_its_full_time_again() -> None:
    one = AdaptiveTimeouts(FLOOR)
    one.start(1.0, "key", "kind", "text", peer="slow")
    assert one.overdue_peers(7.0) == {"slow": "text (waited 6 s)"}
    one.restart(7.0, "key")
    one.restart(7.0, "unknown")
    assert one.next_deadline() == 7.0 + FIRST / 2, "its peer may become doubtful again"
    assert one.overdue_peers(12.9) == {}
    assert one.overdue_peers(13.0) == {"slow": "text (waited 6 s)"}
    assert one.expired(18.9) == []
    assert one.expired(19.0) == [("key", "text (waited 12 s)")]
    assert not one.is_running("unknown")


def test_a_restarted_timer_took_as_long_as_its_longest_time_without_progress() -> None:
    """7 s, then 2 s, then 0.5 s: the timeout is ten times 7."""
    one = AdaptiveTimeouts(FLOOR)
    one.start(0.0, "key", "kind", "")
    one.restart(7.0, "key")
    one.restart(9.0, "key")
    one.done(9.5, "key")
    assert one.timeout("kind") == 70.0


def test_a_peer_is_suspect_once_after_half_of_the_timeout() -> None:
    one = AdaptiveTimeouts(FLOOR)
    one.start(0.0, "first", "kind", "for one", peer="slow")
    one.start(1.0, "second", "kind", "for another", peer="slow")
    one.start(0.0, "other", "kind", "for a third", peer="other")
    assert one.next_deadline() == 6.0
    assert one.overdue_peers(5.9) == {}
    assert one.overdue_peers(7.0) == {"slow": "for one (waited 7 s)", "other": "for a third (waited 7 s)"}
    assert one.overdue_peers(8.0) == {}, "each wait says it once"
    assert one.next_deadline() == FIRST


def test_without_an_awaited_peer_none_is_suspect() -> None:
    one = AdaptiveTimeouts(FLOOR)
    one.start(0.0, "key", "kind", "text")
    one.after(0.0, "given", 12.0, "text")
    assert one.next_deadline() == FIRST
    assert one.overdue_peers(11.0) == {}


def test_a_timer_of_a_given_length_reports_its_peer_at_half_of_it() -> None:
    one = AdaptiveTimeouts(FLOOR)
    one.after(10.0, "key", 8.0, "text", "peer")
    assert one.next_deadline() == 14.0
    assert one.overdue_peers(14.0) == {"peer": "text (waited 4 s)"}


def test_the_next_deadline_is_the_first_of_all() -> None:
    one = AdaptiveTimeouts(FLOOR)
    assert one.next_deadline() is None
    one.after(0.0, "late", 9.0, "")
    one.after(0.0, "soon", 3.0, "")
    one.after(0.0, "half", 4.0, "", "peer")
    assert one.next_deadline() == 2.0
    one.done(1.0, "half")
    assert one.next_deadline() == 3.0


def test_a_wait_that_begins_after_a_sleep_is_not_longer_by_that_sleep() -> None:
    one = AdaptiveTimeouts(FLOOR)
    one.after(0.0, "before", 20.0, "")
    one.after(3605.0, "after", 20.0, "")
    one.extend_after_stall(3600.0, now=3605.0)
    assert one.next_deadline() == 3620.0
    one.cancel("before")
    assert one.next_deadline() == 3625.0


def test_a_stall_of_this_process_is_not_blamed_on_peers() -> None:
    """Five seconds in which nothing ran: all deadlines and doubts move by five, and the pause is not measured."""
    one = AdaptiveTimeouts(FLOOR)
    one.start(1.0, "key", "kind", "text", peer="slow")
    one.start(1.0, "measured", "kind", "text")
    one.extend_after_stall(5.0)
    assert one.next_deadline() == 12.0
    assert one.overdue_peers(11.9) == {}
    one.done(6.5, "measured")
    assert one.timeout("kind") == 5.0
    assert one.expired(17.9) == []
    assert one.expired(18.0) == [("key", "text (waited 12 s)")]


def test_stopping_all_timers_keeps_what_was_measured() -> None:
    one = waits(0.5)
    one.start(0.0, "key", "kind", "")
    assert one.is_running("key")
    one.clear()
    assert (one.is_running("key"), one.next_deadline(), one.timeout("kind")) == (False, None, 5.0)


def test_timers_that_expire_together_double_the_timeout_once_and_up_to_32_times() -> None:
    backoff, factors = Backoff(), []
    for _ in range(7):
        factors.append((backoff.factor("a"), backoff.factor("b")))
        backoff.expired("a")
        backoff.expired("b")
    assert factors == [(factor, factor) for factor in (1, 2, 4, 8, 16, 32, 32)]


def test_a_timer_from_before_the_doublings_does_not_undo_them() -> None:
    backoff = Backoff()
    backoff.factor("old")
    for _ in range(2):
        backoff.factor("new")
        backoff.expired("new")
    backoff.expired("old")
    assert backoff.factor("old") == 4
