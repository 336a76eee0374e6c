"""Routes, batches, refusals and losses."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import pytest

from actors.inference.serving.events import Cancelled, Requested, StateRequested
from actors.inference.serving.messages import PIECE, Tokens
from actors.inference.serving.requests import Ending, Finish, Reason, Request
from tests.actors.inference.serving.world import BATCH_S, VOCAB, World, expected
from tests.effort import by_effort

SHORT = Request((1, 2, 3), 20)


def route_of(stream):
    return [hop.name for hop in stream.updates[-1].route]


def test_a_long_prompt_goes_in_pieces_and_tokens_return_to_the_first_stage_beside_the_entry():
    world, prompt = World([1, 1, 1]), tuple(range(600))
    answer = expected(prompt, 5, 3)
    stream = world.ask("s1r0", Request(prompt, 9, end_ids=(answer[4],), account="ann"))
    world.finish(stream)
    world.run(1)
    assert (stream.ids, stream.updates[-1].finish) == (answer[:4], Finish.STOP)
    assert [pieces[0][1] for _, pieces in world.nodes["s2r0"].batches] == [PIECE, PIECE, 88, 1, 1, 1, 1]
    assert {(one, to) for one, to, message in world.sent if isinstance(message, Tokens)} == {
        ("s2r0", "s0r0"),
        ("s2r0", "s1r0"),
    }
    ended = [one for node in world.nodes.values() for one in node.ended]
    assert sorted(one.stage for one in ended) == [-1, 0, 1, 2]
    assert {(one.account, one.prompt_tokens, one.new_tokens, one.ending) for one in ended} == {
        ("ann", 600, 5, Ending.FINISHED)
    }
    assert world.cached == 0


def test_routes_follow_latency_and_then_load():
    world = World([1, 3, 1], delays={"s1r0": 0.1, "s1r2": 0.002})
    streams = [world.ask("s0r0", SHORT) for _ in range(8)]
    world.finish(*streams)
    assert route_of(streams[0])[1] == "s1r1"
    assert Counter(route_of(stream)[1] for stream in streams) == {"s1r1": 5, "s1r2": 3}


@pytest.mark.parametrize(("device", "size"), [("", 2), ("one machine", 8)])
def test_answers_are_divided_into_a_batch_for_each_device(device, size):
    world = World([1, 1, 1, 1], device=device)
    streams = []
    for number in range(8):
        streams.append(world.ask("s3r0", Request((number,), 60)))
        world.run(0.03)
    world.finish(*streams)
    assert [stream.ids for stream in streams] == [expected([number], 60, 4) for number in range(8)]
    for node in world.nodes.values():
        steady = [pieces for began, pieces in node.batches if 1.5 < began < 3.5]
        assert {len(pieces) for pieces in steady} == {size}
        assert device or len(steady) * BATCH_S > 1.8  # all stages work all the time


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        (Request((1,) * 1990, 11), Reason.TOO_LONG),
        (Request((1,), 1500), Reason.TOO_LONG),
        (replace(SHORT, bias=((VOCAB, 1.0),)), Reason.INVALID),
        (replace(SHORT, score_from=1), Reason.NOT_ALLOWED),
        (Request((), 5), Reason.INVALID),
        (Request((VOCAB,), 5), Reason.INVALID),
        (Request((1,), 0), Reason.INVALID),
        (replace(SHORT, temperature=float("nan")), Reason.INVALID),
        (replace(SHORT, seed=2**63), Reason.INVALID),
    ],
)
def test_a_refusal_comes_at_once_and_disturbs_no_other_answer(request_, reason):
    world = World([1, 2], cache_bytes=1000)
    other = world.ask("s1r0", Request((5,) * 400, 3))
    world.run(0.01)
    refused = world.ask("s0r0", request_)
    world.finish(refused, seconds=0.1)
    world.finish(other)
    assert (refused.refusal.reason, other.ids) == (reason, expected([5] * 400, 3, 2))


def test_a_request_waits_while_a_stage_loads_the_published_version_again():
    world = World([1, 1, 1], trains=True, is_published=True)
    world.change("s1r0", held=-1)
    world.run(1)
    stream = world.ask("s0r0", SHORT)
    world.run(8)
    assert not stream.has_ended
    world.change("s1r0", held=0)
    world.finish(stream)
    assert stream.ids == world.answer(SHORT).ids != []


@pytest.mark.parametrize("loss", ["killed", "loading"])
def test_a_missing_stage_is_named_at_once(loss):
    world = World([1, 1, 1])
    world.kill("s1r0") if loss == "killed" else world.change("s1r0", held=-1)
    world.run(1)
    stream = world.ask("s0r0", SHORT)
    world.handle("s0r0", StateRequested(9))
    world.run(0.1)
    assert (stream.refusal.reason, "stage 1" in stream.refusal.text) == (Reason.STAGE_MISSING, True)
    assert world.streams[9].replies[0].state.problem == stream.refusal.text


@pytest.mark.parametrize(("loss", "seconds"), [("killed", 0.5), ("frozen", 3), ("shard hangs", 6), ("shard lost", 0.3)])
def test_another_replica_rebuilds_the_cache_and_the_stream_goes_on(loss, seconds):
    world = World([2, 2, 2])
    stream = world.ask("s0r0", SHORT)
    world.run(10, lambda: len(stream.ids) == 5)
    name = route_of(stream)[1]
    if loss == "killed":
        world.kill(name)
    elif loss == "shard lost":
        world.nodes[name].caches.clear()
        world.change(name, is_built=False, held=-1)
    else:
        setattr(world.nodes[name], "is_running" if loss == "frozen" else "computes", False)
    world.run(seconds)
    assert len(stream.ids) > 6
    world.finish(stream)
    assert stream.ids == expected(SHORT.prompt, 20, 3)
    asked = [one for one in world.nodes["s0r0"].ended if one.stage < 0]
    assert [sum(getattr(one, field) for one in asked) for field in ("prompt_tokens", "new_tokens")] == [3, 20]


def test_another_entry_continues_an_answer():
    world, answer = World([1, 1]), expected(SHORT.prompt, 20, 2)
    world.handle("s1r0", Requested(0, SHORT, tuple(answer[:7]), 0))
    world.finish(world.streams[0])
    assert world.streams[0].ids == answer[7:]


@pytest.mark.parametrize(("end", "ending"), [("hang-up", "cancelled"), ("killed", "expired"), ("frozen", "expired")])
def test_caches_are_freed_when_the_client_or_the_entry_is_gone(end, ending):
    world = World([1, 2], delays={"s1r1": 0.1})
    stream = world.ask("s1r1", Request((1,), 1900))
    world.run(10, lambda: stream.ids)
    assert world.cached == 4
    if end == "hang-up":
        world.handle("s1r1", Cancelled(0))
    elif end == "killed":
        world.kill("s1r1")
    else:
        world.nodes["s1r1"].is_running = False
    world.run(11 if end == "frozen" else 0.3)
    assert (world.cached, world.nodes["s0r0"].ended[0].ending) == (0, ending)


def test_an_idle_run_sends_nothing():
    world = World([2, 2])
    world.finish(world.ask("s0r0", SHORT))
    world.run(40)
    world.sent.clear()
    world.run(40)
    assert not world.sent


def commit(world, version):
    for name in world.nodes:
        world.change(name, newest=version, held=version)


def test_an_answer_keeps_its_commit_over_commits_and_a_loss_and_a_third_commit_takes_no_more_memory():
    world, streams = World([1, 2], trains=True), []
    for version in (0, 1, 2):
        commit(world, version)
        streams.append(world.ask("s0r0", Request((7,), 100)))
        world.run(0.6)
    world.kill(route_of(streams[0])[1])
    world.finish(*streams)
    assert [stream.ids for stream in streams] == [expected([7], 100, 2, version) for version in (0, 1, 1)]
    assert [{update.commit for update in stream.updates} for stream in streams] == [{0}, {1}, {1}]
    commit(world, 3)
    world.run(1)
    assert world.nodes["s0r0"].copies == ()


@pytest.mark.parametrize("seed", range(by_effort(quick=4, usual=6, long=400)))
def test_under_random_faults_each_answer_is_right_or_refused_and_nothing_is_left(seed):
    rng = random.Random(seed)
    layout, trains = [rng.randint(1, 3) for _ in range(rng.randint(1, 4))], bool(seed % 2)
    names = [f"s{stage}r{one}" for stage, replicas in enumerate(layout) for one in range(replicas)]
    features = {"park_ticks": 20, "max_drafts": 4, "has_draft_model": True, "rolls_back": seed % 5 != 4}
    delays = {name: rng.random() * 0.03 for name in names}
    world = World(layout, delays=delays, trains=trains, cache_bytes=rng.choice([448, 900]), **features)
    asked, version = [], 0
    for key in range(30):
        name, other, dice = rng.choice(names), rng.choice(names), rng.random()
        request = Request(tuple(rng.choices(range(VOCAB), k=rng.choice([1, 5, 300]))), rng.randint(1, 12))
        if asked and rng.random() < 0.5:  # the next turn of a chat, or an edited one
            name, before, stream = rng.choice(asked)
            request = Request((*before.prompt, *stream.ids, 7)[: rng.choice([100, 380])], rng.randint(1, 40))
        name = name if world.nodes[name].is_running else "s0r0"  # a request at a dead entry shows nothing
        asked.append((name, request, world.ask(name, request, key)))
        if dice < 0.15:
            world.after(rng.random(), world.handle, name, Cancelled(key))
            asked.pop()
        elif dice < 0.3 and name != other:
            world.break_link(name, other, rng.random())
        elif dice < 0.35 and not other.endswith("r0"):
            world.kill(other)
        elif dice < 0.7 and trains:
            version += 1
            for one in names:
                world.after(rng.random() * 0.05, lambda one=one, now=version: world.change(one, newest=now, held=now))
        world.run(0.1 + rng.random() * 0.5)
    world.run(50)  # with seed 64, the queue of long answers takes over 40 s
    asked = [(request, stream) for name, request, stream in asked if world.nodes[name].is_running]
    for request, stream in asked:
        assert stream.has_ended
        for one in {update.commit for update in stream.updates}:
            whole = expected(request.prompt, request.max_tokens, len(layout), one)
            assert stream.ids == (whole[: len(stream.ids)] if stream.refusal else whole)
    assert sum(one.refusal is None or one.refusal.reason is Reason.TOO_MANY for _, one in asked) > len(asked) / 2
    assert world.cached == 0
    assert not any(node.notices for node in world.nodes.values())
    assert {one for node in world.nodes.values() if node.is_running for one in node.copies} <= {version}
