"""Names the samples of a microbatch in which a value is not finite, so that the user can find the bad data."""

from __future__ import annotations

from actors.interface.counted_tokens import StepSamples
from actors.run_events.errors import NotFiniteTraced
from actors.steps.shared.shard_jobs import Job, Purpose
from sharding.finite import Origin
from sharding.plan.steering import Steering

MAX_NAMED = 8
"""The samples of a microbatch whose documents are looked up."""


def traced_event(
    name: str, job: Job, origin: Origin, steering: Steering, samples: StepSamples | None
) -> NotFiniteTraced:
    """Return the event for a traced job. `samples` is None at a participant without the corpus. It may read files."""
    size = steering.at(job.step).train.microbatch_size
    is_training = job.purpose is Purpose.TRAIN
    first = job.index * size + (steering.sample_at(job.step) if is_training else 0)
    numbers = tuple(first + row for row in origin.rows or range(size))
    places = () if samples is None else samples.places(numbers[:MAX_NAMED], job.purpose)
    return NotFiniteTraced(name, job.step, job.index, is_training, str(origin), numbers, places)
