"""For whom a run seals its checkpoints."""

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
    """Return the share of the model that a key may get. With one stage, that is all of it."""
    return 1.0 if len(model.stages) == 1 else model.limit
