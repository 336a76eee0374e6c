"""A link or a device becomes much slower in the middle of a step. Times are virtual."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

import pytest

from actors.steps.rounds.exact_planner import Planner
from actors.steps.shared import effects
from actors.steps.shared.timers import Backoff
from orchestrator.testing.home import Home
from tests.integration.helpers import assert_trained, committed
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Violation

pytestmark = pytest.mark.slow
TENSOR_BYTES = 4096


def slow_link(world: RuntimeWorld) -> None:
    """A tensor takes ten times as long as the computation of its microbatch, but only between these two."""
    world.network.limit_path(world.named("s0r0").peer, world.named("s1r1").peer, TENSOR_BYTES / 6)


def slow_device(world: RuntimeWorld) -> None:
    home = world.named("s1r1")
    assert home.shards is not None
    home.inside(home.shards.slow_down, 20.0, 1e6)


def relative_durations(slow: Callable[[RuntimeWorld], None], replicas: int = 2) -> list[float]:
    """Return how long the step with the change and the next one take, relative to the step before."""
    sizes = {"num_microbatches": 48 if replicas > 1 else 8, "microbatch_size": 1, "seq_len": 256}
    spec, times = base_spec(2, replicas, steps=4, validate_every=0, **sizes), dict[int, float]()
    with RuntimeWorld(1, [replicas] * 2, spec, compute_s=0.6) as world:

        def watch(home: Home, effect: effects.Effect) -> None:
            if isinstance(effect, effects.Committed):
                times.setdefault(effect.record.step, world.now)

        world.watch = watch
        committed(world, 2)
        world.kernel.after(2.0, slow, world)
        world.until(lambda: world.liveness.finished, 2500, "the end of the run")
        assert_trained(world)
    usual, *others = (times[after] - times[before] for before, after in pairwise(range(4)))
    return [one / usual for one in others]


def test_a_slow_link_is_avoided_within_its_step_and_by_the_next_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    during, after = relative_durations(slow_link)
    assert during < 2.5 and after < 1.4
    monkeypatch.setattr(Planner, "avoid_straggler", lambda self: None)
    assert relative_durations(slow_link)[0] > 3.5


def test_a_slow_device_is_avoided_within_its_step_and_gets_little_work_in_the_next() -> None:
    """One replica alone needs twice the time."""
    during, after = relative_durations(slow_device)
    assert during < 4 and after < 2.7


def test_copies_of_late_microbatches_do_not_block_a_slow_link_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    """There is no other route. The first microbatch is back after 2 x 25 s, which is longer than any timeout."""

    def only_link(world: RuntimeWorld) -> None:
        world.network.limit_path(world.named("s0r0").peer, world.named("s1r0").peer, TENSOR_BYTES / 25)

    relative_durations(only_link, replicas=1)
    monkeypatch.setattr(Backoff, "expired", lambda self, key: None)
    with pytest.raises(Violation):
        relative_durations(only_link, replicas=1)
