"""What wandb, TensorBoard and MLflow get of a step, a change of settings and an evaluation.

The *figures* of each are one flat dictionary, which is the same for all trackers. `TrackerSink` queues them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from actors.interface.status import Event
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.format.changes import shown_changes
from orchestrator.telemetry.format.set_losses import set_figures
from orchestrator.telemetry.sinks.recorder import record_from
from sharding.plan.steering import Change

Figures = dict[str, Any]
"""Name -> a number or a text. `step` says where on the curves they belong."""


def is_step(figures: Figures) -> bool:
    """Whether figures are those of a commit, and not of a change or an evaluation."""
    return "control_bytes" in figures


def evaluation_values(event: Event) -> Figures:
    """Return the figures of the event `Evaluated`."""
    figures = {f"eval/{figure['task']}/{figure['metric']}": figure["value"] for figure in event.data["figures"]}
    return figures | {"step": event.data["commit"]}


def change_values(change: Change) -> Figures:
    """Return a change as a sentence, and each of its numbers as a point that plots can show."""
    numbers = {key: value for key, value in change.values.items() if isinstance(value, int | float)}
    numbers |= {"settings": len(change.values)} if change.values else {"skipped_samples": change.skipped}
    [shown] = shown_changes([change])
    return {f"change/{key}": value for key, value in numbers.items()} | {"change": shown.sentence, "step": change.step}


def line_values(line: Mapping[str, Any]) -> Figures | None:
    """Return the figures of a journal's line; None for one of another version."""
    try:
        return values(record_from(line))
    except LookupError, TypeError, ValueError, AttributeError:
        return None


def values(record: CommitRecord) -> Figures:
    """Return the figures of a step, without those that are missing or not finite."""
    figures: dict[str, float | None] = {
        "loss": record.loss,
        "validation_loss": record.validation_loss,
        "grad_norm": record.grad_norm,
        "max_attention_logit": record.max_attention_logit,
        "lr": record.lr if record.tokens else None,
        "tokens": record.tokens or None,
        "dropped_tokens": record.dropped_tokens if record.round is not None else None,
        "tokens_per_s": record.tokens / record.seconds if record.tokens and record.seconds > 0 else None,
        "averaging_bytes": record.averaging_bytes,
        "control_bytes": record.control_bytes,
        "participants": len(record.stages or record.hashes) or None,
        "mfu": _mfu(record) if record.tokens else None,
        "peak_memory_bytes": max((profile.peak_memory for profile in record.profiles.values()), default=0) or None,
    }
    figures |= record.tally.figures()
    figures |= {f"validation_{name}": value for name, value in set_figures(record.set_losses).items()}
    figures |= {f"validation_{name}": value for name, value in record.validation_tally.figures().items()}
    figures |= {f"boundary_bytes/{boundary}": sent for boundary, sent in record.boundary_bytes.items()}
    # A user's metric does not replace one of these.
    figures |= {f"metrics/{name}" if name in (*figures, "step") else name: value for name, value in record.metrics}
    return {k: v for k, v in figures.items() if v is not None and math.isfinite(v)} | {"step": record.step}


def _mfu(record: CommitRecord) -> float | None:
    """Return the MFU of all measured devices together."""
    profiles = [profile for profile in record.profiles.values() if profile.peak_flops > 0]
    if not profiles:
        return None
    return sum(profile.flops_per_s for profile in profiles) / sum(profile.peak_flops for profile in profiles)
