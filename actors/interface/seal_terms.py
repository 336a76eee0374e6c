"""Derives the terms under which a run *seals* its checkpoints: encrypts them so that trustees control the keys."""

from __future__ import annotations

from actors.interface.spec import ParticipantSpec
from checkpoint.format.seal import SealTerms
from sharding.plan.layer_shares import LayerShares


def seal_terms(spec: ParticipantSpec) -> SealTerms | None:
    """Return the terms for sealing checkpoints, which are equal for all participants; None without trustees."""
    settings = spec.checkpoint
    if not settings.is_sealed:
        return None
    model = LayerShares.of(spec.model, spec.layout)
    trustees = tuple(settings.trustees)
    needed = settings.trustees_needed
    limit = share_limit(model)
    return SealTerms(settings.owner, settings.training, spec.run_id, trustees, needed, model.shares, limit)


def share_limit(model: LayerShares) -> float:
    """Return the largest share of the model that one member's key may get. With one stage, that is all of it."""
    return 1.0 if len(model.stages) == 1 else model.limit
