"""A replica leaves the arithmetic on large chunks to other threads, and gets the same average in any order."""

import math
import random
from dataclasses import replace

import numpy as np
import pytest

from actors.steps.averaging import allreduce, formats
from actors.steps.checks import part_sizes
from actors.steps.checks.part_sizes import CheckedPartRules, PartSizes
from actors.steps.consensus.leader_messages import AveragingStalled, StartAveraging
from actors.steps.rounds.replica_round import ReplicaRound
from actors.steps.shared import arrays
from actors.steps.shared.arrays import SMALLEST_OFFLOADED, same_squares, sum_of_squares
from actors.steps.shared.effects import GiveWay, Offload, Send
from actors.steps.shared.events import OffloadDone, Resumed
from sharding.config import AveragingConfig
from tests.actors.steps.averaging.test_replica_round import GATHER, MINE, SCATTER, order, piece, receive
from tests.actors.steps.support.parts import STEP, clear, context, vector, wanted


class Stage:
    """The replicas of a stage, whose messages and offloaded work are carried out in a random order."""

    def __init__(self, replicas, length, *, signed=False, checked=False, **setup):
        self.group = tuple(f"s0{letter}" for letter in "abc"[:replicas])
        self.contexts = {peer: context(peer, (replicas, 1), **setup) for peer in self.group}
        self.rounds = {peer: ReplicaRound(self.contexts[peer]) for peer in self.group}
        self.is_offloaded = False
        self._rng = np.random.default_rng(0)
        self._length = length
        work = {peer: (place,) for place, peer in enumerate(self.group)}
        for peer, made in self.rounds.items():
            if checked:
                sizes = PartSizes(self.contexts[peer], pytest.fail, pytest.fail)
                made.use_in_exact_rounds(CheckedPartRules(self.contexts[peer], made, sizes))
            made.begin(replace(StartAveraging(9, 0, 2, STEP, {0: self.group, 1: ("s1a",)}, work), signed=signed))

    def average(self, seed=0):
        """Return what each replica would report."""
        for made in self.rounds.values():
            values = self._rng.standard_normal(self._length, np.float32)
            made.exported(values, sum_of_squares(values))
        rng = random.Random(seed)
        waiting = []
        while True:
            for peer, one in self.contexts.items():
                waiting += [(peer, effect) for effect in one.out]
                clear(one)
            if not waiting:
                break
            self._carry_out(*waiting.pop(rng.randrange(len(waiting))))
        done = [made.completed for made in self.rounds.values()]
        return [(one.digest, one.sum_of_squares, one.sums, one.average.tobytes()) for one in done]

    def _carry_out(self, peer, effect):
        match effect:
            case Send(to, message, (values,)):
                self.rounds[to].slice(peer, message, values.copy())
            case GiveWay():
                self.rounds[peer].resumed(Resumed())
            case Offload(number, work):
                self.is_offloaded = True
                result = work()
                self.is_offloaded = False
                self.contexts[peer].offloads.finish(OffloadDone(number, result))


def begun():
    """Return s0a of two replicas with four values, which offloads every chunk."""
    one = context("s0a", smallest_offloaded=0)
    made = ReplicaRound(one)
    made.begin(order())
    made.exported(MINE.copy())
    return one, made


def run_offloaded(one):
    effects = wanted(one, Offload)
    clear(one)
    for effect in effects:
        one.offloads.finish(OffloadDone(effect.number, effect.work()))


@pytest.mark.parametrize(
    ("replicas", "bits", "options"),
    [(1, 32, {}), (2, 32, {}), (2, 4, {}), (3, 32, {"signed": True, "checked": True}), (3, 4, {"signed": True})],
)
def test_the_order_in_which_threads_finish_changes_no_bit(replicas, bits, options, monkeypatch):
    monkeypatch.setattr(arrays, "CHUNK", 64)
    monkeypatch.setattr(allreduce, "WINDOW", 1)
    options = {"averaging": AveragingConfig(bits=bits), **options}
    expected = Stage(replicas, 448, **options).average()
    for seed in range(2):
        assert Stage(replicas, 448, smallest_offloaded=0, **options).average(seed) == expected


def test_the_control_thread_reads_no_value_of_a_large_chunk(monkeypatch):
    stage = Stage(2, 16 * SMALLEST_OFFLOADED, checked=True)
    places = []

    def watch(owner, name):
        function = getattr(owner, name)

        def watched(*given):
            places.append((name, stage.is_offloaded))
            return function(*given)

        monkeypatch.setattr(owner, name, watched)

    watch(allreduce, "digest")
    watch(allreduce.AllReduce, "_sum")
    watch(formats, "sum_of_squares")
    watch(part_sizes, "sum_of_squares")
    stage.average()
    assert set(places) == {("digest", True), ("_sum", True), ("sum_of_squares", True)}


def test_a_repeated_slice_is_ignored_while_the_first_is_under_way():
    one, made = begun()
    receive(made)
    made.slice("s0b", piece(SCATTER, 0), vector(0, 0))
    made.slice("s0b", piece(GATHER, 1), vector(0, 0))
    assert len(wanted(one, Offload)) == 2 and not made.complete
    run_offloaded(one)
    assert made.completed.average.tolist() == [11, 22, 33, 44]


def test_work_of_a_round_that_has_ended_reaches_no_later_one():
    one, made = begun()
    receive(made)
    made.begin(order(3))
    values = MINE.copy()
    made.exported(values)
    run_offloaded(one)
    assert not wanted(one, Send) and made.completed is None and values.tolist() == MINE.tolist()


def test_nobody_is_blamed_for_a_slice_that_waits_for_a_thread():
    one, made = begun()
    made.slice("s0b", piece(GATHER, 1), vector(33, 44))
    assert made.stalled() is None and one.timeouts.is_running(("reduce",))
    run_offloaded(one)
    assert made.stalled() == AveragingStalled(9, 0, 2, ("s0b",))


@pytest.mark.parametrize(("phase", "chunk"), [(SCATTER, 0), (GATHER, 1)])
def test_the_sender_of_a_value_that_is_not_finite_is_named(phase, chunk):
    one, made = begun()
    made.slice("s0b", piece(phase, chunk), vector(1, math.nan))
    run_offloaded(one)
    assert not wanted(one, Send) and one.inbox == [(AveragingStalled(9, 0, 2, ("s0b",)), ())], "s0a leads itself"


def test_an_error_in_a_thread_is_raised_by_the_protocol():
    one, made = begun()
    receive(made)
    with pytest.raises(MemoryError):
        one.offloads.finish(OffloadDone(wanted(one, Offload)[0].number, error=MemoryError()))


def test_sums_of_squares_agree_with_those_of_earlier_releases_which_blas_computes():
    rng = np.random.default_rng(0)
    values = rng.standard_normal(arrays.CHUNK + 5, np.float32) * np.exp(rng.normal(0, 5, arrays.CHUNK + 5), dtype="f")
    wide = values.astype(np.float64)
    assert same_squares(sum_of_squares(values), float(np.dot(wide, wide)), 1e-13)
