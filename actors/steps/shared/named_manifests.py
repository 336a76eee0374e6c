"""Tracks which checkpoints of a sealed (encrypted) run are genuine, by the hashes of their manifests. Pure functions.

Guests can write to a sealed store, so a file in it proves nothing. Each decision therefore *names* the hashes of the
newest manifests, and a run returns only to a named one. A checkpoint's *place* is its (timeline, commit).
"""

from __future__ import annotations

from actors.steps.consensus.decision import MAX_MANIFESTS, Decision, NamedManifest
from actors.steps.shared.step_state import StepContext

HASH_BYTES = 32


def known_manifests(context: StepContext) -> dict[tuple[int, int], bytes]:
    """Return (timeline, commit) -> hash: what the newest decision names, and what members have announced or keep."""
    named = {(timeline, commit): hashed for timeline, commit, hashed in context.decision.manifests}
    known = context.saved.older_manifests | context.saved.manifests | named
    return {place: known[place] for place in sorted(known) if context.may_exist(place)}


def manifests_to_name(context: StepContext, last_commit: int | None = None) -> tuple[NamedManifest, ...]:
    """Return the manifests that the next decision names.

    If it rolls back, `last_commit` is the commit to which it returns.
    """
    named = [(*place, hashed) for place, hashed in known_manifests(context).items()]
    return tuple(manifest for manifest in named if last_commit is None or manifest[1] <= last_commit)[-MAX_MANIFESTS:]


def note_manifest(context: StepContext, place: tuple[int, int], manifest: bytes) -> None:
    """Remember the hash of a checkpoint that a member has completed."""
    if manifest:
        newest = sorted(({place: manifest} | known_manifests(context)).items())[-MAX_MANIFESTS:]
        context.saved.manifests = dict(newest)


def manifests_error(before: Decision, after: Decision) -> str:
    """Why a decision with these manifests must not be accepted; empty if it may be."""
    if after.manifests == before.manifests:
        return ""
    named = {(timeline, commit): hashed for timeline, commit, hashed in after.manifests}
    is_distinct_and_few = len(named) == len(after.manifests) <= MAX_MANIFESTS
    if not is_distinct_and_few or any(len(hashed) != HASH_BYTES for hashed in named.values()):
        return "its manifests are malformed"
    changed = any(named.get((timeline, commit), hashed) != hashed for timeline, commit, hashed in before.manifests)
    return "it names another manifest for a checkpoint" if changed else ""
