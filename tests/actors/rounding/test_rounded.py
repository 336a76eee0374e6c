"""Rounded averages: small and unbiased errors that stay in their tensor, and the same bits for all."""

from __future__ import annotations

from collections import Counter, deque

import numpy as np
import pytest

from actors.rounding.blocks import BLOCK, GROUP, decode, encode, encoded_size
from actors.rounding.rounded_format import RoundedFormat, largest_rounded_chunk
from actors.steps.averaging.allreduce import AllReduce
from actors.steps.averaging.formats import rounded_bytes
from actors.steps.averaging.in_process import sum_of_replicas
from actors.steps.averaging.messages import AllReducePhase
from actors.steps.averaging.ownership import owned_shares, owner_of, sent_vectors, weights_for
from actors.steps.shared.arrays import digest
from sharding.codecs.gradient_layout import GradientLayout

LAYOUT = GradientLayout(((50, 100), (1, 100), (1, 7000), (1, 3), (1, 640)), sums=300)
"""An embedding, a norm, a matrix, a bias, an adapter, and a codec's sums."""


def vectors(count, length=LAYOUT.length):
    return list(np.random.default_rng(0).standard_t(3, (count, length)).astype(np.float32))


def error(found, wanted):
    return float(np.square(found.astype(float) - wanted).sum() / np.square(wanted.astype(float)).sum())


def rounded(x_BM, bits, key=0):
    out = np.empty_like(x_BM)
    decode(encode(x_BM, bits, key), bits, out)
    return out


def exchange(values, format_=None, **options):
    """All chunks are begun at once, and the last slice that was sent arrives first."""
    group = "abcdefgh"[: len(values)]
    rounds = {
        peer: AllReduce(group, peer, one.copy(), in_place=True, format_=format_, **options)
        for peer, one in zip(group, values, strict=True)
    }
    waiting = deque((peer, out) for peer in group for out in rounds[peer].start())
    while waiting:
        sender, out = waiting.pop()
        waiting.extend((out.to, one) for one in rounds[out.to].receive(sender, out.phase, out.chunk, out.values))
    return list(rounds.values())


@pytest.mark.parametrize(("bits", "most"), [(16, 4e-6), (8, 5e-5), (4, 0.0097), (2, 0.134)])
@pytest.mark.parametrize("size", [1e-25, 1.0, 1e25])
def test_the_error_is_that_of_normal_values_at_any_size(bits, most, size):
    x_BM = vectors(1, (GROUP + 3) * BLOCK)[0].reshape(-1, BLOCK) * np.float32(size)
    assert 0 < error(rounded(x_BM, bits), x_BM) < most


@pytest.mark.parametrize(("bits", "single"), [(4, 0.0097), (2, 0.134)])
@pytest.mark.slow
def test_errors_cancel_over_steps_and_over_equal_blocks(bits, single):
    values = vectors(2, 640)
    steps = [sum_of_replicas(values, bits, step).average for step in range(100)]
    assert error(np.mean(steps, 0), sum(values)) < error(steps[0], sum(values)) / 50
    block = values[0][:BLOCK]
    assert error(rounded(np.tile(block, (100, 1)), bits).mean(0), block) < single / 50


@pytest.mark.parametrize(
    ("bits", "wanted"),
    [(16, "032e8f2ff54d5fa4"), (8, "5c001daa32f67ceb"), (4, "d890e360576a5a60"), (2, "a1d2509b441c6178")],
)
def test_bytes_decode_to_the_same_bits_on_every_machine(bits, wanted):
    data = (np.arange(encoded_size(40, bits)) ** 2 // 7 % 256).astype(np.uint8)
    out = np.empty((40, BLOCK), np.float32)
    decode(data, bits, out)
    assert digest(np.nan_to_num(out).reshape(-1)).hex()[:16] == wanted


@pytest.mark.parametrize("bits", [16, 8, 4, 2])
@pytest.mark.parametrize(("replicas", "options"), [(2, {}), (2, {"signed": True}), (3, {"weights": (0, 16, 5)})])
def test_replicas_and_a_replay_decode_the_same_bytes(bits, replicas, options):
    values, format_ = vectors(replicas), RoundedFormat(LAYOUT, bits, replicas)
    first, *others = exchange(values, format_, **options)
    assert first.complete and error(first.average, sum(values)) < (0.28 if bits == 2 else 0.02)
    for other in others:
        assert (other.digest, other.sum_of_squares) == (first.digest, first.sum_of_squares)
        assert other.average.tobytes() == first.average.tobytes()
    assert first.hashes == tuple(map(digest, first.codes))
    assert max(map(len, first.codes)) <= largest_rounded_chunk(LAYOUT, bits)
    replayed = np.concatenate([format_.values(chunk, codes) for chunk, codes in enumerate(first.codes)])
    assert replayed.tobytes() == first.average.tobytes()


def test_one_replica_rounds_nothing_two_once_and_more_twice():
    errors = [error(sum_of_replicas(vectors(count), 4, 0).average, sum(vectors(count))) for count in (1, 2, 4)]
    assert errors == pytest.approx([0, 0.009, 0.016], rel=0.1)


@pytest.mark.parametrize("replicas", [2, 3])
def test_no_tensor_or_row_gets_the_error_of_a_larger_one_and_sums_stay_exact(replicas):
    sizes = np.repeat([1, 0, 1e-6, 1e3, 1e-4, 1e4, 0, 2.0**-80], [100, 100, 4800, 100, 7000, 3, 640, 300])
    values = [(one * sizes).astype(np.float32) for one in vectors(replicas)]
    found, wanted = sum_of_replicas(values, 4, 0, LAYOUT).average, sum(values)
    assert not found[sizes == 0].any()
    assert all(error(found[sizes == size], wanted[sizes == size]) < 0.03 for size in set(sizes) - {0})
    assert found[-300:].tolist() == wanted[-300:].tolist()


def test_sums_that_were_not_collected_cost_nothing():
    layout = GradientLayout(((1, 64_000),), sums=64_000)
    values = [one * (np.arange(layout.length) < 64_000) for one in vectors(2, layout.length)]
    result = sum_of_replicas(values, 4, 0, layout)
    assert rounded_bytes(layout, 4) == 34_008 <= result.sent_bytes[0] < 34_100
    assert not result.average[64_000:].any()


@pytest.mark.parametrize("bits", [16, 8, 4, 2])
@pytest.mark.parametrize("replicas", [2, 3])
@pytest.mark.parametrize("bad", [np.nan, np.inf, np.uint32(0xFFFFFFFF).view(np.float32)])
def test_a_value_that_is_not_finite_names_its_replica_unless_all_have_one(bits, replicas, bad):
    values, format_ = vectors(replicas), RoundedFormat(LAYOUT, bits, replicas)
    values[1][5] = bad
    assert exchange(values, format_)[0].missing() == ["b"]
    for one in values:
        one[5] = bad
    assert all(one.complete and not np.isfinite(one.sum_of_squares) for one in exchange(values, format_))


def test_bytes_of_another_length_or_type_change_nothing():
    mine, theirs = vectors(2)
    format_ = RoundedFormat(LAYOUT, 4, 2)
    one, slices = AllReduce("ab", "a", mine, format_=format_), AllReduce("ab", "b", theirs, format_=format_).start()
    one.start()
    for out in slices:
        good = out.values
        for bad in (good[:0], good[:-1], np.tile(good, 2), good.astype(np.float32), good[None]):
            one.receive("b", AllReducePhase.SCATTER, out.chunk, bad)
        one.receive("b", AllReducePhase.GATHER, out.chunk, good)
        assert one.result(out.chunk) is None
        one.receive("b", AllReducePhase.SCATTER, out.chunk, good)
    assert one.complete


def test_exact_sums_have_the_same_bits_whoever_owns_a_chunk():
    wrong = [(1, 2), (0, 0, 0, 0), (-1, 1, 1, 1), (10**12, 1, 1, 1)]
    found = [exchange(vectors(4), weights=weights)[0] for weights in [(), (0, 16, 3, 1), (1, 0, 0, 0), *wrong]]
    assert {(one.digest, one.average.tobytes()) for one in found} == {(found[0].digest, sum(vectors(4)).tobytes())}


@pytest.mark.parametrize(
    ("rates", "times", "weights"),
    [
        ((10, 100), (0.1, 0.01), ()),
        ((20, 20, 20, 21), (6 / 81,) * 4, ()),
        ((20, 30, 30, 40), (0.05,) * 4, (0, 8, 8, 16)),
        ((5, 50, 50, 50), (0.2, 1 / 30, 1 / 30, 1 / 30), (0, 16, 16, 16)),
    ],
)
def test_owners_finish_together_and_a_slow_home_sends_only_its_own_values(rates, times, weights):
    found = [sent_vectors(share, len(rates)) / rate for share, rate in zip(owned_shares(rates), rates, strict=True)]
    assert found == pytest.approx(times) and weights_for(rates) == weights


@pytest.mark.parametrize(
    ("holder", "seconds"),
    [(0.0, 2 / 20), (40.0, 0.0862), (10_000.0, 1 / 20)],
    ids=["silent holders", "a shared gigabit", "homes send only their parts"],
)
def test_holders_take_over_as_many_sums_as_their_uplinks_allow(holder, seconds):
    rates = [20.0] * 25 + [holder] * 2
    weights = weights_for(rates, listeners=(25, 26))
    sent = [sent_vectors(weight / sum(weights), 25, 2, place < 25) for place, weight in enumerate(weights)]
    assert max(vectors / rate for vectors, rate in zip(sent, rates, strict=True) if vectors) == pytest.approx(
        seconds, rel=0.02
    )
    assert sum(owned_shares(rates, listeners=(25, 26))) == pytest.approx(1)


def test_holders_have_chunks_between_those_of_many_equal_homes():
    group = [f"home{number}" for number in range(25)] + ["holder"] * 2
    owners = [owner_of(chunk, group, (2,) * 25 + (9, 9), staggered=True) for chunk in range(68)]
    assert all("holder" in owners[first : first + 8] for first in range(60))
    assert Counter(owners) == Counter(group[:25] * 2 + ["holder"] * 18)
