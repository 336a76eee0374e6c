"""All-reduce on a grid: few links, the same bits everywhere, and about the bytes of a single level."""

from __future__ import annotations

import random
from collections import Counter, defaultdict

import numpy as np
import pytest

from actors.steps.averaging.allreduce import WINDOW, AllReduce
from actors.steps.averaging.formats import average_format
from actors.steps.averaging.messages import AllReducePhase
from actors.steps.large_mesh.grid import grid_for, grid_weights, with_left_over
from actors.steps.shared import arrays
from sharding.codecs.gradient_layout import GradientLayout


class Round:
    """Slices arrive in any order, and each replica begins what its window allows."""

    def __init__(self, replicas, links, length, bits=32, meddle=lambda sender, out: out):
        self.group = [f"p{place:03}" for place in range(replicas)]
        self.values = np.random.default_rng(replicas).normal(size=(replicas, length)).astype(np.float32)
        format_, grid = average_format(GradientLayout().of_length(length), bits, replicas), grid_for(replicas, links)
        self.at = {
            peer: AllReduce(self.group, peer, own.copy(), in_place=True, format_=format_, grid=grid)
            for peer, own in zip(self.group, self.values, strict=True)
        }
        self.sent, self.partners, waiting, self.most_waiting = Counter(), defaultdict(set), Counter(), 0
        mail, order = [], random.Random(0)

        def send(sender, slices):
            one = self.at[sender]
            for out in [*slices, *one.start(one.begun, one.begun + one.may_begin)]:
                if (out := meddle(sender, out)) is not None:
                    mail.append((sender, out))
                    self.sent[sender] += out.values.nbytes
                    self.partners[sender].add(out.to)
                    waiting[sender, out.to] += 1
                    self.most_waiting = max(self.most_waiting, waiting[sender, out.to])

        for peer in self.group:
            send(peer, [])
        while mail:
            sender, out = mail.pop(order.randrange(len(mail)))
            waiting[sender, out.to] -= 1
            send(out.to, self.at[out.to].receive(sender, out.phase, out.chunk, out.values))

    def blamed_first(self):
        stuck = [one for one in self.at.values() if not one.complete]
        hops = min(one.hops_before for one in stuck)
        return {peer for one in stuck if one.hops_before == hops for peer in one.missing()}


def test_a_grid_is_used_only_where_needed_and_keeps_the_bound():
    assert not any(grid_for(replicas, 24) for replicas in range(1, 26)) and grid_for(1000, 0) is None
    assert all(grid_for(replicas, 24).links <= 24 for replicas in range(26, 2500))
    assert [grid_for(replicas, 24).sides for replicas in (60, 100, 250)] == [(7, 8), (10, 10), (6, 6, 6)]


@pytest.mark.parametrize(
    ("replicas", "links", "bits", "error"),
    [*((count, 3, 32, 1e-6) for count in range(5, 20)), (61, 24, 32, 1e-6), (27, 24, 8, 0.02), (11, 3, 4, 0.3)],
)
@pytest.mark.slow
def test_all_replicas_get_the_same_bits(replicas, links, bits, error):
    done = Round(replicas, links, 64 * replicas, bits)
    assert all(one.complete and not one.missing() for one in done.at.values())
    assert len({(one.digest, one.average.tobytes()) for one in done.at.values()}) == 1
    exact = done.values.sum(axis=0)
    assert np.linalg.norm(done.at["p000"].average - exact) < error * np.linalg.norm(exact)
    assert max(map(len, done.partners.values())) <= grid_for(replicas, links).links


@pytest.mark.slow
def test_a_long_vector_takes_about_twice_its_bytes_and_a_window_of_each_link(monkeypatch):
    monkeypatch.setattr(arrays, "CHUNK", 1)
    done = Round(27, 24, 500)
    assert all(one.complete for one in done.at.values())
    assert max(done.sent.values()) <= 2.15 * done.values[0].nbytes
    assert done.most_waiting <= 3 * WINDOW


@pytest.mark.parametrize("phase", AllReducePhase)
@pytest.mark.parametrize("length", [11, 200])
def test_those_next_to_a_replica_that_withholds_name_it_alone(phase, length, monkeypatch):
    monkeypatch.setattr(arrays, "CHUNK", 1)
    done = Round(11, 5, length, meddle=lambda sender, out: None if (sender, out.phase) == ("p004", phase) else out)
    assert done.blamed_first() == {"p004"}


@pytest.mark.parametrize("phase", AllReducePhase)
def test_values_that_are_not_finite_are_not_passed_on(phase):
    def meddle(sender, out):
        spoils = (sender, out.phase) == ("p004", phase)
        return type(out)(out.to, out.phase, out.chunk, out.values * np.nan) if spoils else out

    assert {one.spoilt_by for one in Round(11, 5, 11, meddle=meddle).at.values()} - {""} == {"p004"}


@pytest.mark.parametrize(("replicas", "slow"), [(26, 1), (40, 4), (50, 25), (200, 31)])
def test_any_replicas_can_be_left_over_and_each_chunk_reaches_its_owner(replicas, slow):
    rates = [1.0] * slow + [4.0] * (replicas - slow)
    random.Random(0).shuffle(rates)
    group = [f"p{place:03}" for place in range(replicas)]
    places, grid = with_left_over(grid_for(replicas, 24), group, grid_weights(rates))
    assert {peer for peer, rate in zip(group, rates, strict=True) if rate == 1} <= set(places[grid.cells :])
    for chunk in range(0, grid.cells, 7):
        parents = {place: grid.parent(place, chunk) for place in range(replicas)}
        for place in range(replicas):
            assert grid.children(place, chunk) == {one: up[0] for one, up in parents.items() if up and up[1] == place}
        assert [place for place, up in parents.items() if up is None] == [grid.owner(chunk)]
        assert all(up[1] < grid.cells for up in parents.values() if up)


def test_weights_that_would_leave_over_more_than_half_or_do_not_fit_are_ignored():
    group, grid = tuple(map(str, range(30))), grid_for(30, 24)
    for weights in ((), (0,) * 30, (0,) * 16 + (1,) * 14, (0, 1)):
        assert with_left_over(grid, group, weights) == (group, grid)
    assert grid_weights([1.0] * 15 + [1.05] * 15) == ()
