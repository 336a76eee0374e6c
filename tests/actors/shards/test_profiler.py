"""The profile of a step: shards measure their work, and waiting is divided between links, other participants and
nothing."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import pytest

from actors.shards.group import JobResult, ShardTimes
from actors.shards.profiler import StepProfiler
from actors.steps.consensus.commit_record import StepProfile
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from actors.transport.emulation.config import EmulateConfig
from actors.transport.emulation.shaping import OVERHEAD
from actors.transport.links.busy_time import TransferTime
from actors.transport.wire.values import LinkInfo
from sharding.plan.flops import forward_flops
from tests.actors.interface.test_spec import spec


@dataclass
class World:
    """A clock and links that a test changes."""

    now: float = 50.0
    transfers: TransferTime = field(default_factory=TransferTime)
    found: dict[str, LinkInfo] = field(default_factory=dict)

    def links(self) -> tuple[LinkInfo, ...]:
        """Return the links."""
        return tuple(self.found.values())

    def receive(self, name: str, seconds: float, *, sent: int = 0, received: int = 0) -> None:
        """Tensors arrive from a peer for so long."""
        one = self.found.get(name, LinkInfo(f"id of {name}", name, True, 0.0, 0, 0, 0))
        self.found[name] = replace(
            one,
            sent_bytes=one.sent_bytes + sent,
            received_bytes=one.received_bytes + received,
            arriving_s=one.arriving_s + seconds,
        )


def job(kind: JobKind) -> Job:
    return Job(kind, 0, 0, Purpose.TRAIN, ())


def started(world: World, **emulated: float) -> StepProfiler:
    """A participant whose shards are built and get their first job."""
    one = spec(emulate=EmulateConfig(**emulated))
    profiler = StepProfiler(one, world, lambda: world.now)
    profiler.built(one, 1e9)
    profiler.begin(averaging=False)
    return profiler


def test_the_time_of_a_step_is_divided_between_work_links_peers_and_nothing() -> None:
    world = World()
    profiler = started(world)
    with profiler.working():
        world.now += 4
        world.transfers.seconds += 3  # beside the work
    profiler.computed(job(JobKind.LOSS), JobResult((), 0.0, 4.0, ShardTimes(forward=1, backward=2.5, codec=0.5)))
    world.now += 2  # no microbatch
    world.now += 3
    world.transfers.seconds += 3
    profiler.begin(averaging=True)
    world.now += 5
    world.transfers.seconds += 1
    found = profiler.take()
    assert found.seconds == 14
    assert (found.forward, found.backward, found.codec, found.busy) == (1, 2.5, 0.5, 4)
    assert (found.link, found.peers, found.idle) == (4, 4, 2)


def test_a_profile_covers_the_time_since_the_last_one() -> None:
    world = World()
    profiler = started(world)
    world.now += 1
    profiler.computed(job(JobKind.FORWARD), JobResult((), 0.0, 1.0, ShardTimes(forward=1, peak_memory=7)))
    profiler.take()
    world.now += 2
    profiler.computed(job(JobKind.BACKWARD), JobResult((), 0.0, 1.0, ShardTimes(forward=1, backward=2, peak_memory=9)))
    found = profiler.take()
    assert (found.seconds, found.forward, found.backward, found.peak_memory) == (2, 0, 2, 9)
    assert profiler.take().seconds == 0


def test_the_time_before_the_first_job_does_not_count() -> None:
    world = World()
    profiler = StepProfiler(spec(), world, lambda: world.now)
    assert profiler.take() == StepProfile()
    with profiler.working():
        world.now += 9
    assert profiler.take() == StepProfile()
    profiler.begin(averaging=False)
    world.now += 1
    assert profiler.take().seconds == 1


def test_new_shards_count_from_zero() -> None:
    world = World()
    profiler = started(world)
    profiler.computed(job(JobKind.FORWARD), JobResult((), 0.0, 1.0, ShardTimes(forward=5)))
    profiler.take()
    profiler.built(spec(), 1e9)
    profiler.computed(job(JobKind.FORWARD), JobResult((), 0.0, 1.0, ShardTimes(forward=2)))
    assert profiler.take().forward == 2


def test_operations_are_those_of_the_jobs_that_were_computed() -> None:
    world = World()
    profiler, one = started(world), spec()
    for kind in (JobKind.LOSS, JobKind.FORWARD, JobKind.BACKWARD, JobKind.EVALUATE):
        profiler.computed(job(kind), JobResult((), 0.0, 1.0))
    world.now += 2
    found = profiler.take()
    forward = one.train.microbatch_size * forward_flops(one.model, one.stage, one.train.seq_len)
    assert found.flops == 7 * forward  # 3 for the loss and its gradients, 1, 2, 1
    assert found.mfu == pytest.approx(7 * forward / 2 / 1e9)


def test_senders_are_named_whose_tensors_arrived_for_long() -> None:
    world = World()
    world.receive("ann", 100.0)
    profiler = started(world)
    profiler.take()
    world.now += 10
    for number in range(1, 11):
        world.receive(f"peer-{number}", number / 2)
    world.receive("ann", 9.0)
    found = profiler.take().arriving
    assert found == {"ann": 9.0} | {f"peer-{number}": number / 2 for number in range(10, 3, -1)}
    world.now += 10
    world.receive("ann", 0.4)
    assert profiler.take().arriving == {}, "less than a twentieth of the time"


def test_emulated_lines_are_busy_for_as_long_as_their_bytes_need() -> None:
    world = World()
    world.receive("ann", 0.0)
    profiler = started(world, up_mbps=8.0, down_mbps=80.0)
    profiler.take()
    world.receive("ann", 0.0, sent=1_000_000, received=2_000_000)
    world.now += 2
    found = profiler.take()
    assert (found.uplink, found.downlink) == (pytest.approx(OVERHEAD), pytest.approx(0.2 * OVERHEAD))
    assert started(world).take().uplink == 0, "the rate is not known"


@pytest.mark.parametrize(("begun", "step", "recorded"), [(1, 1, True), (11, 11, True), (2, 2, False), (11, 15, False)])
def test_every_tenth_step_has_a_timeline_if_its_beginning_was_seen(begun: int, step: int, recorded: bool) -> None:
    profiler = started(World())
    profiler.begin_step(begun)
    profiler.begin(averaging=False, step=step)
    assert (profiler.take().timeline is not None) is recorded
