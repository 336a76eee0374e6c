"""To whom a trustee gives its shares without asking its person. Pure functions."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from actors.interface.seal_terms import share_limit
from actors.steps.consensus.decision import Decision, NamedManifest
from actors.steps.shared.held_layers import refusal
from checkpoint.config import CheckpointConfig
from checkpoint.format.holdings import Holdings
from checkpoint.format.seal import SealTerms
from checkpoint.sealing.format.keys import PublicKey
from sharding.plan.layer_shares import LayerShares


@dataclass(frozen=True)
class Refusal:
    """Why a trustee gives nothing."""

    reason: str
    damaged: bool = False
    """The checkpoint is the reason, so an older one may do."""


@dataclass(frozen=True)
class Policy:
    """What a trustee's person has allowed."""

    owners: frozenset[PublicKey]
    """The owners' keys of the runs that it serves."""
    max_share: float = 0.0
    """A run may have this `layout.max_model_share`, even if that of the checkpoint was lower."""
    allows_changes: bool = False
    """A run may have other trustees, a lower threshold or another of the `owners` than the checkpoint."""
    allows_unproven: bool = False
    """A manifest need not be named by its run."""
    config_hash: str = ""
    """The hash of the settings of the only run that is served; empty for all."""
    min_threshold: int = 0
    """A run may not lower the threshold to less than this, even with `allows_changes`."""


def threshold_fall(terms: SealTerms, run: CheckpointConfig) -> str:
    """Return the old and the new threshold in words, if a run lowers that of a checkpoint; otherwise an empty text."""
    if run.trustees_needed >= terms.threshold:
        return ""
    return f"from {terms.threshold} of {len(terms.trustees)} trustees to {run.trustees_needed} of {len(run.trustees)}"


def run_refusal(policy: Policy, terms: SealTerms, run: CheckpointConfig, model: LayerShares) -> Refusal | None:
    """Return why a run with these settings must not continue a checkpoint: it could be an export without consent.

    Raises ValueError for a malformed key.
    """
    owner = PublicKey.parse(run.owner)
    if owner not in policy.owners:
        return Refusal(f"it does not serve the runs of the owner {owner.fingerprint}; --owner names those that it does")
    if len(model.shares) != len(terms.layer_shares) or run.training != terms.training:
        return Refusal("the checkpoint belongs to another training run")
    fall = threshold_fall(terms, run)
    if fall and run.trustees_needed < policy.min_threshold:
        return Refusal(
            f"the run lowers the threshold {fall}, and the trustee has --min-threshold {policy.min_threshold}"
        )
    if not policy.allows_changes:
        if owner != PublicKey.parse(terms.owner):
            return Refusal("the run has another owner than the checkpoint, which needs --allow-changes")
        same = set(map(PublicKey.parse, run.trustees)) == set(map(PublicKey.parse, terms.trustees))
        if not same or fall:
            reason = "the run has other trustees or a lower threshold, which needs --allow-changes"
            return Refusal(f"{reason}: the threshold would fall {fall}" if fall else reason)
    if (limit := share_limit(model)) > max(terms.max_share, policy.max_share):
        return Refusal(
            f"a participant of the run may hold {limit:.0%} of the model, and of the checkpoint's run only "
            f"{terms.max_share:.0%}, which needs --max-share {limit:g}"
        )
    return None


def admission_refusal(before: CheckpointConfig, run: CheckpointConfig) -> Refusal | None:
    """Return why a run must not continue a checkpoint of a run with the settings `before`: it would admit others."""
    is_same = (run.admission, run.club) == (before.admission, before.club) and set(run.admitted) <= set(before.admitted)
    if before.admission == "host" or is_same:
        return None
    return Refusal("the run admits other machines than that of the checkpoint, which needs --allow-changes")


def granted_layers(
    decision: Decision,
    start: NamedManifest | None,
    model: LayerShares,
    known: Holdings,
    asker: str,
    checkpoint: NamedManifest,
    published: Collection[NamedManifest] = (),
) -> frozenset[int] | Refusal:
    """Return the layers of a checkpoint whose keys a participant gets: those of its stage.

    This very decision has to begin from the checkpoint. Otherwise a key that has left could ask for all later ones.

    Args:
        decision: a proven one.
        start: the checkpoint that its run has begun with, if any.
        model: with the layout of that run.
        known: what was held before: by the checkpoint's run, and by the trustee's record.
        asker: peer id.
        checkpoint: that it asks for.
        published: the checkpoints that answer beside the run's own weights. Members get them at any step.
    """
    returns = decision.resumed_from == checkpoint[:2] and checkpoint in decision.manifests
    continues = decision.step == checkpoint[1] and (returns or checkpoint == start)
    if not continues and checkpoint not in published:
        return Refusal("the decision does not continue from this checkpoint")
    layers = model.layers(decision.assignments.get(asker, ())[-1:])
    is_present = decision.view.member(asker) is not None or (
        continues and checkpoint == start and not decision.rollbacks
    )
    if not layers or not is_present or decision.is_barred(asker):
        return Refusal("the decision gives this participant no stage")
    why = refusal(decision, model, known, asker, layers)
    return Refusal(why) if why else layers
