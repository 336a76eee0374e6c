"""The tests of broken links, relays and hostile peers once more, with three streams in each direction of each link."""

from __future__ import annotations

import inspect
from functools import partial

import pytest

from actors.transport.connections import intake
from actors.transport.links import redial
from actors.transport.wire.schema import Lane
from tests.actors.nat import test_relay as relay
from tests.actors.transport import helpers
from tests.actors.transport import test_blocked_links as blocked
from tests.actors.transport import test_broken_links as broken
from tests.actors.transport import test_costly_peers as costly
from tests.actors.transport import test_losses as losses
from tests.actors.transport import test_tcp as tcp
from tests.actors.transport import test_unauthorised as unauthorised
from tests.actors.transport.links import test_background as background

pytestmark = pytest.mark.slow

BROKEN = [
    background.test_a_broken_link_loses_and_repeats_no_message_of_either_class,
    blocked.test_a_long_network_fault_loses_the_peer_until_it_ends,
    blocked.test_a_one_way_fault_leaves_the_other_direction_intact,
    partial(broken.test_a_lane_that_is_replaced_while_the_link_forms_repeats_no_message, replacement_fails=False),
    partial(broken.test_a_link_whose_sides_count_differently_begins_a_new_session, lane=Lane.BULK, in_hello=False),
    partial(broken.test_a_link_whose_sides_count_differently_begins_a_new_session, lane=Lane.BULK, in_hello=True),
    broken.test_a_restarted_peer_is_reported_lost_and_up_again,
    broken.test_broken_connections_lose_and_repeat_no_message,
    broken.test_close_sends_queued_messages_first,
    losses.test_a_break_of_the_control_lane_replaces_the_idle_bulk_lane_too,
    losses.test_a_silent_peer_is_lost_after_silence_s,
]
RELAYED = [
    relay.test_a_relay_that_dies_is_replaced,
    relay.test_a_relayed_link_becomes_direct_when_that_is_possible_later,
    relay.test_participants_behind_routers_talk_through_another_one,
]
HOSTILE = [
    costly.test_a_key_has_a_limited_number_of_connections_without_a_hello,
    costly.test_control_messages_are_refused_while_many_are_kept,
    costly.test_tensors_are_refused_if_there_is_no_room_for_long,
    costly.test_tensors_wait_at_the_sender_while_the_receiver_has_no_room,
    tcp.test_control_does_not_wait_behind_bulk,
    tcp.test_large_messages_arrive_complete_and_are_counted,
    tcp.test_refused_tensors_are_dropped_and_the_link_stays_up,
    unauthorised.test_a_former_member_is_refused,
    unauthorised.test_idle_connections_do_not_block_members,
]


def name_of(test) -> str:
    return getattr(test, "func", test).__name__.removeprefix("test_")


@pytest.fixture
def repeat(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch):
    """Return a function that calls a test with its fixtures."""
    monkeypatch.setattr(helpers, "STREAMS", 3)
    monkeypatch.setattr(redial, "OTHER_DIALS_S", 0.05)

    def call(test) -> None:
        parameters = inspect.signature(test).parameters.values()
        missing = [parameter.name for parameter in parameters if parameter.default is parameter.empty]
        test(**{name: request.getfixturevalue(name) for name in missing})

    return call


@pytest.mark.parametrize("test", BROKEN, ids=name_of)
def test_broken_links_behave_alike_with_streams(repeat, test) -> None:
    repeat(test)


@pytest.mark.parametrize("test", RELAYED, ids=name_of)
def test_relays_behave_alike_with_streams(repeat, test) -> None:
    repeat(test)


@pytest.mark.parametrize("test", HOSTILE, ids=name_of)
def test_the_limits_of_a_peer_hold_with_streams(repeat, test, monkeypatch: pytest.MonkeyPatch) -> None:
    # Virtual time passes slowly beside threads, and the kernel ends a connection that is not read for 20 real seconds.
    for module in (intake, costly):
        monkeypatch.setattr(module, "MAX_FULL_S", 7.0)
    repeat(test)
