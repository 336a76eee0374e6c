"""Liveness: a peer is lost right after its timeout, not before."""

from __future__ import annotations

import pytest

from actors.transport.connections.profile import PROFILES, LinkProfile
from actors.transport.links.liveness import Liveness
from actors.transport.wire.values import Path

TIMES = LinkProfile(name="t", ping_s=1, idle_ping_s=3, silence_s=10, redial_s=3, connect_s=60, handshake_s=5)
Story = list[tuple[str, float]]


def after(story: Story) -> Liveness:
    """The link is wanted at 100 s."""
    liveness = Liveness(TIMES, 100.0)
    for what, at in story:
        getattr(liveness, what)(*(() if what == "mark_lost" else (at,)))
    return liveness


@pytest.mark.parametrize(
    ("story", "last_hope", "words"),
    [
        ([], 160.0, "never connected within 60.5 s"),
        ([("extend_after_stall", 7.0)], 167.0, "never connected within 60.5 s"),
        ([("on_refused", 101.0)], 160.0, "never connected within 60.5 s"),
        ([("on_broken", 120.0)], 160.0, "never connected within 60.5 s"),
        ([("on_up", 110.0)], 120.0, "silent for 10.5 s"),
        ([("on_up", 110.0), ("on_bytes", 115.0)], 125.0, "silent for 10.5 s"),
        ([("on_up", 110.0), ("extend_after_stall", 4.0)], 124.0, "silent for 10.5 s"),
        ([("on_up", 110.0), ("on_refused", 112.0)], 120.0, "silent for 10.5 s"),
        ([("on_up", 110.0), ("on_broken", 112.0)], 115.0, "its connection broke and did not form again within 3.5 s"),
        ([("on_up", 110.0), ("on_broken", 112.0), ("on_broken", 114.0)], 115.0, "its connection broke"),
        ([("on_up", 110.0), ("on_broken", 112.0), ("extend_after_stall", 2.0)], 117.0, "its connection broke"),
        ([("on_up", 110.0), ("on_broken", 112.0), ("on_bytes", 114.0)], 115.0, "its connection broke"),
        ([("on_up", 110.0), ("on_broken", 112.0), ("on_up", 113.0)], 123.0, "silent for 10.5 s"),
        (
            [("on_up", 110.0), ("on_broken", 112.0), ("on_up", 113.0), ("on_broken", 114.0)],
            117.0,
            "its connection broke",
        ),
    ],
    ids=str,
)
def test_each_timeout_runs_from_its_own_event(story: Story, last_hope: float, words: str) -> None:
    liveness = after(story)
    assert liveness.reason_lost(last_hope) is None
    assert (liveness.reason_lost(last_hope + 0.5) or "").startswith(words)


@pytest.mark.parametrize(
    ("refused_at", "lost"),
    [(112.5, True), (112.0, True), (111.01, True), (111.0, False), (105.0, False)],
)
def test_a_broken_link_whose_machine_refuses_is_lost_at_once(refused_at: float, lost: bool) -> None:
    """The refusal may be noticed up to a second before the break."""
    liveness = after([("on_up", 104.0), ("on_refused", refused_at), ("on_broken", 112.0)])
    words = "its connections broke, and its machine refuses further ones"
    assert liveness.reason_lost(112.5) == (words if lost else None)


def test_an_old_refusal_does_not_count_for_the_next_break() -> None:
    liveness = after(
        [("on_up", 104.0), ("on_broken", 112.0), ("on_refused", 112.1), ("on_up", 120.0), ("on_broken", 130.0)]
    )
    assert liveness.reason_lost(130.1) is None


def test_a_loss_is_reported_once_and_ends_when_the_link_is_up_again() -> None:
    liveness = after([("on_up", 110.0), ("on_broken", 112.0), ("mark_lost", 0.0)])
    assert (liveness.up, liveness.lost) == (False, True)
    assert liveness.reason_lost(1000.0) is None
    liveness.on_broken(1000.0)
    assert liveness.reason_lost(2000.0) is None
    liveness.on_up(2000.0)
    assert (liveness.up, liveness.lost) == (True, False)
    assert liveness.reason_lost(2010.0) is None
    assert liveness.reason_lost(2010.1) == "silent for 10.1 s"


def test_a_link_is_up_only_while_both_lanes_work() -> None:
    assert not after([]).up
    assert after([("on_up", 110.0)]).up
    assert not after([("on_up", 110.0), ("on_broken", 111.0)]).up
    assert after([("on_up", 110.0), ("on_broken", 111.0), ("on_up", 112.0)]).up
    assert not after([]).lost


@pytest.mark.parametrize(
    ("story", "paths", "silent", "formed", "state"),
    [
        ([], {Path.DIRECT}, False, False, "dialing"),
        ([("on_up", 110.0)], {Path.DIRECT}, False, True, "direct"),
        ([("on_up", 110.0)], {Path.PUNCHED, Path.RELAYED}, False, True, "relayed"),
        ([("on_up", 110.0)], {Path.PUNCHED}, False, True, "punched"),
        ([("on_up", 110.0)], {Path.PUNCHED}, True, True, "degraded"),
        ([("on_up", 110.0), ("on_broken", 112.0)], set(), False, True, "broken"),
        ([("on_up", 110.0), ("mark_lost", 0.0)], set(), False, False, "lost"),
    ],
)
def test_the_state_for_users(story: Story, paths: set[Path], silent: bool, formed: bool, state: str) -> None:
    assert after(story).state(paths, silent=silent, formed=formed) == state


def test_an_idle_link_is_pinged_three_times_before_its_peer_counts_as_silent() -> None:
    assert all(profile.idle_ping_s <= profile.silence_s / 3 for profile in PROFILES.values())


def test_a_peer_that_is_heard_after_a_sleep_of_this_process_may_not_be_silent_for_as_long() -> None:
    liveness = Liveness(TIMES, 0.0)
    liveness.on_up(0.0)
    liveness.on_bytes(3600.0)
    liveness.extend_after_stall(3600.0, now=3600.0)
    assert liveness.reason_lost(3600.0 + TIMES.silence_s - 0.1) is None
    assert "silent" in liveness.reason_lost(3600.0 + TIMES.silence_s + 0.1)
