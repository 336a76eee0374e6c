"""The prefix cache, the queue and drafts save time and never change an answer."""

from __future__ import annotations

from array import array
from dataclasses import replace
from itertools import pairwise

import pytest

from actors.inference.serving import entry
from actors.inference.serving.drafts import look_up
from actors.inference.serving.events import Cancelled, StateRequested
from actors.inference.serving.requests import Reason, Request
from tests.actors.inference.serving.world import World, expected

CHAT = Request(tuple(range(300)), 10, account="ann")
DRAFTS = {"max_drafts": 8, "has_draft_model": True}


def next_turn(request, stream, **changes):
    return replace(request, prompt=(*request.prompt, *stream.ids, 1, 2, 3), **changes)


def cached_tokens(world, request):
    stream = world.answer(request)
    assert stream.ids == expected(request.prompt, request.max_tokens, world.setup.stages)
    return stream.updates[0].cached_tokens


def test_the_next_turn_returns_to_its_route_and_only_its_new_tokens_earn_something():
    world = World([2, 2, 2], park_ticks=1000)
    first = world.answer(CHAT)
    world.run(100)
    assert cached_tokens(world, next_turn(CHAT, first)) == 309
    world.run(1)
    ended = [one for node in world.nodes.values() for one in node.ended if one.number == 1]
    assert [(one.prompt_tokens, one.cached_tokens, one.new_tokens) for one in ended] == [(4, 309, 10)] * 4
    assert world.cached == 3
    world.run(501)
    assert world.cached == 0


@pytest.mark.parametrize("other", [{"account": "bob"}, {"cache_key": "salt"}, {"uses_cache": False}])
def test_a_cache_is_not_shared(other):
    world = World([1, 1], park_ticks=100)
    assert [cached_tokens(world, one) for one in (CHAT, replace(CHAT, **other), CHAT)] == [0, 0, 299]


@pytest.mark.parametrize(("rolls_back", "shared"), [(True, 40), (False, 0)])
def test_another_chat_with_the_same_beginning_leaves_the_first_its_cache(rolls_back, shared):
    world = World([1, 1], park_ticks=100, rolls_back=rolls_back)
    first = world.answer(CHAT)
    assert cached_tokens(world, replace(CHAT, prompt=(*range(40), 9, 9))) == shared
    assert cached_tokens(world, next_turn(CHAT, first)) == 309


def test_a_chat_that_fills_the_memory_keeps_its_cache_after_a_hang_up_until_another_needs_the_room():
    world = World([1, 1], park_ticks=100, cache_bytes=400)
    first = world.ask("s0r0", CHAT)
    world.run(9, lambda: len(first.ids) == 4)
    world.handle("s0r0", Cancelled(0))
    requests = (next_turn(CHAT, first), Request((5,) * 300, 2), CHAT)
    assert [cached_tokens(world, one) for one in requests] == [303, 0, 0]


@pytest.mark.slow
def test_requests_wait_for_room_in_their_order_and_growing_answers_all_end():
    world = World([1, 1], cache_bytes=330, park_ticks=100)
    streams = [world.ask("s0r0", Request((number,) * 20, 150)) for number in range(8)]
    world.run(1)
    assert 3 <= sum(bool(one.ids) for one in streams) < 8, "only one would fit with all of its max_tokens"
    world.finish(streams[0])
    assert not streams[-1].ids
    world.finish(*streams)
    assert [one.ids for one in streams] == [expected([number] * 20, 150, 2) for number in range(8)]
    world.handle("s0r0", StateRequested(99))
    assert world.streams[99].replies[0].state.max_context == 320


def test_two_entries_that_want_the_same_room_at_the_same_time_both_get_it():
    world = World([1, 1], cache_bytes=400)
    world.finish(*(streams := [world.ask(name, CHAT) for name in world.nodes]), seconds=20)
    assert [len(one.ids) for one in streams] == [10, 10]


@pytest.mark.parametrize(("seconds", "reason"), [(3, None), (99, Reason.STAGE_MISSING)])
def test_the_queue_waits_for_a_lost_stage_as_long_as_an_answer_does(seconds, reason):
    world = World([1, 1], cache_bytes=400)
    streams = [world.ask("s0r0", CHAT) for _ in range(4)]
    world.run(9, lambda: streams[0].ids)
    world.break_link("s0r0", "s1r0", seconds)
    world.finish(*streams, seconds=30)
    assert {one.refusal and one.refusal.reason for one in streams} == {reason}


def test_the_queue_has_a_length_and_a_deadline(monkeypatch):
    monkeypatch.setattr(entry, "QUEUE_S", 2.0)
    world = World([1, 1], cache_bytes=500, max_requests=2)
    running, waiting, third = (world.ask("s0r0", replace(CHAT, max_tokens=100)) for _ in range(3))
    assert (third.refusal.reason, waiting.has_ended) == (Reason.TOO_MANY, False)
    world.finish(running)
    assert (waiting.refusal.reason, len(running.ids)) == (Reason.TOO_MANY, 100)


def test_a_long_prompt_passes_in_small_pieces_while_another_answer_is_written():
    world = World([1, 1, 1], row_s=0.002, device="shared")
    stream = world.ask("s0r0", Request((1,), 100))
    world.run(1)
    assert cached_tokens(world, Request(tuple(range(1000)), 1)) == 0
    times = [at for at, pieces in world.nodes["s2r0"].batches if (1, 1) in pieces]
    assert max(b - a for a, b in pairwise(times)) < 0.6, "a whole piece would take 1.6 virtual seconds"
    assert not stream.has_ended


@pytest.mark.parametrize(
    ("acceptance", "costs", "least"),
    [(0.8, {}, 2), (0.0, {"draft_s": 0.02}, 0.95), (0.9, {"draft_s": 0.1}, 0.95), (0.5, {"row_s": 0.1}, 0.93)],
    ids=["useful", "wrong", "slow model", "slow rows"],
)
@pytest.mark.slow
def test_the_number_of_drafts_follows_their_acceptance_and_their_cost(acceptance, costs, least):
    seconds = []
    for most in (0, 8):
        world = World([1, 1, 1], **DRAFTS, **costs)
        world.acceptance = acceptance
        cached_tokens(world, Request((1, 2), 400, max_drafts=most))
        seconds.append(world.now)
        world.run(1)
        assert {one.new_tokens for node in world.nodes.values() for one in node.ended} == {400}
    assert seconds[0] / seconds[1] > least


def test_a_draft_model_that_was_given_up_is_used_again_and_its_drafts_stop_at_an_end_token():
    world, answer = World([1, 1], **DRAFTS), expected([1], 60, 2)
    world.acceptance = 0.0
    world.answer(Request((2,), 100))
    world.acceptance = 1.0
    for end in answer[50:54]:
        stream = world.answer(Request((1,), 99, (end,)))
        assert stream.ids == answer[: answer.index(end)]
    assert len(stream.updates) < len(stream.ids) / 3


@pytest.mark.parametrize(
    ("ids", "found"),
    [
        ([1, 2, 3, 4, 5, 6, 7, 3, 4, 9, 1, 2, 3, 4], (4, (5, 6, 7))),
        ([1, 2, 1, 2], (2, (1, 2, 1))),
        ([256, 256, 0, 1, 1], (0, ())),  # their bytes match between two ids
        ([5], (0, ())),
    ],
)
def test_the_longest_earlier_match_gives_the_drafts(ids, found):
    assert look_up(array("i", ids), 3) == found
