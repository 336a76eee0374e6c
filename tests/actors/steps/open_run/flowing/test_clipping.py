"""The average of a flowing round: clipped parts, listeners, and the sketches of the codecs' sums."""

from __future__ import annotations

from collections import deque

import numpy as np
import pytest

from actors.rounding.rounded_format import RoundedFormat
from actors.steps.averaging import allreduce
from actors.steps.large_mesh.grid import Grid
from actors.steps.open_run.flowing.clipping import ClippedAllReduce, CountedParts, clipped_sum
from actors.steps.open_run.flowing.codec_sums import boundaries_agree, sketches_of
from sharding.codecs.gradient_layout import GradientLayout


@pytest.mark.parametrize(
    ("parts", "counts", "total"),
    [
        ([[1, 5], [1, 5], [-60, 5]], [1, 1, 1], [1, 15]),
        ([[2, 0], [4, 0], [6, 0]], [2, 4, 6], [12, 0]),
        ([[1, 0], [100, 0]], [1, 1], [2, 0]),
        ([[32, 0], [0.125, 0]], [32, 1], [32.125, 0]),
        ([[1, 1], [np.nan, 1], [1, np.inf]], [1, 1, 1], [1, 1]),
    ],
    ids=["reversed", "by microbatches", "two", "a latecomer sets no size", "not finite"],
)
def test_parameters_are_clipped_to_the_median_and_the_codecs_sums_are_not(parts, counts, total):
    assert clipped_sum(list(np.float32(parts)), counts, 1).tolist() == total


@pytest.mark.parametrize("grid", [None, Grid(11, (3, 3))])
def test_all_get_the_mean_of_what_was_counted_and_listeners_send_nothing(grid):
    counts = {f"r{place}": 2 * (place < 9) for place in range(11)}
    moved = np.linspace(1, 2, 44, dtype=np.float32)
    vectors = {peer: moved * count / 20 for peer, count in counts.items()}
    vectors["r4"] *= 100
    vectors["r10"] += 7
    settings = {"counted": CountedParts(counts, 20, 44), "weights": tuple(counts.values()), "grid": grid}
    rounds = {peer: ClippedAllReduce(list(counts), peer, vectors[peer], **settings) for peer in counts}
    waiting = deque((peer, out) for peer in counts for out in rounds[peer].start())
    while waiting:
        sender, out = waiting.popleft()
        assert counts[sender]
        waiting.extend((out.to, more) for more in rounds[out.to].receive(sender, out.phase, out.chunk, out.values))
    assert len({reduce.digest for reduce in rounds.values()}) == 1
    np.testing.assert_allclose(rounds["r10"].average, moved, rtol=1e-5)


def test_listeners_that_own_all_chunks_clip_the_parts_and_know_the_largest():
    counts = {"a": 2, "b": 4, "c": 2, "holder": 0, "other": 0}
    moved = np.linspace(1, 2, 44, dtype=np.float32)
    vectors = {peer: moved * count / 10 for peer, count in counts.items()}
    vectors["c"] *= 1.5
    vectors["holder"] += 7
    settings = {"counted": CountedParts(counts, 10, 44), "weights": (0, 0, 0, 2, 1)}
    rounds = {peer: ClippedAllReduce(list(counts), peer, vectors[peer], **settings) for peer in counts}
    waiting = deque((peer, out) for peer in counts for out in rounds[peer].start())
    while waiting:
        sender, out = waiting.popleft()
        waiting.extend((out.to, more) for more in rounds[out.to].receive(sender, out.phase, out.chunk, out.values))
    assert len({reduce.digest for reduce in rounds.values()}) == 1
    np.testing.assert_allclose(rounds["a"].average, moved, rtol=1e-5)
    assert rounds["holder"].largest_contribution() == "c"


@pytest.mark.parametrize(("factor", "agrees"), [(1 + 2e-7, True), (1 - 1 / 4000, False), (0, False), (np.nan, False)])
def test_codecs_learn_only_from_sums_that_both_sides_have(factor, agrees):
    first, second = np.split(np.random.default_rng(0).normal(size=80).astype(np.float32) * 2.0**-80, [30])
    sums = [first, np.concatenate([first, second]), second * np.float32(factor)]
    layouts = [GradientLayout(((1, 3),), len(values)) for values in sums]
    averages = [np.concatenate([np.full(3, stage, np.float32), values]) for stage, values in enumerate(sums)]
    sketches = [sketches_of(average, layouts, stage, 7) for stage, average in enumerate(averages)]
    assert boundaries_agree(sketches) == agrees


def test_replicas_agree_on_owners_and_rounding_although_a_listener_has_left_between_their_beginnings():
    def begun(counts, weights):
        settings = {"counted": CountedParts(counts, 4, 44), "weights": weights}
        reduce = ClippedAllReduce(list(counts), "b", np.ones(44, np.float32), **settings)
        return [*map(reduce.owner, range(100))], reduce.key_of("a"), reduce.key_of("b")

    counts = {"a": 2, "b": 2, "holder": 0}
    assert begun({"new": 0} | counts, (0, 3, 5, 16)) == begun(counts, (3, 5, 16))


def test_deadlines_know_when_the_larger_chunks_of_the_codecs_sums_begin(monkeypatch):
    monkeypatch.setattr(allreduce, "MAX_WINDOW", 1)
    format_ = RoundedFormat(GradientLayout(((8, 256),), 100), 4, 2)
    parts = CountedParts({"a": 1, "b": 1}, 2, 2048)
    reduce = ClippedAllReduce(["a", "b"], "a", np.ones(2148, np.float32), format_=format_, counted=parts)
    reached = []
    for chunk in range(reduce.chunks):
        reduce.start(chunk, chunk + 1)
        reached.append(reduce.has_reached_exact_sums)
    assert reached == [False, False, True, True]
