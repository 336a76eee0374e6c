"""Pure rules for what a club's trustees agree on for one training run: changes of settings, and scores."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Annotated, Any, TypedDict

from annotated_types import Interval
from pydantic import TypeAdapter

from actors.steps.consensus.change_order import MAX_CHANGES, MAX_SETTINGS_BYTES
from orchestrator.club.formats.notice import Notice
from orchestrator.club.log.changes import AllowScores, Intention, SetSettings
from orchestrator.club.log.state import ClubState
from orchestrator.data.fingerprint import has_same_corpora, mixed_fingerprint
from sharding.plan.steering import GO_BACK, MIX, SKIP_STEPS, STEERABLE

MAX_EVALUATORS = 64
ALREADY_AGREED = "The trustees have agreed on this change already."
OTHER_SOURCES = (
    "While a club trains, data.mix can only give other weights to its sources, and has to name them all. For other "
    "data, end the run with train.steps, and let `tessera host --continue` train on them."
)
MAX_STEPS = 1_000_000_000


class _MixEntry(TypedDict):
    source: str
    weight: Annotated[float, Interval(gt=0, le=1e15)]
    fingerprint: str


_MIX = TypeAdapter(list[_MixEntry])


def training_timeline(notice: Notice) -> int:
    """Return the number by which requests and grants name a training. Among labs, it outlasts a change of the cut."""
    if notice.in_training is None or notice.labs is None:
        return notice.first_timeline
    return notice.in_training.first_timeline


def change_of(state: ClubState, values: Mapping[str, Any]) -> SetSettings:
    """Return the change to these values. It is the same for all who know the last change of the same settings."""
    related = (at for at, earlier in enumerate(state.settings, 1) if values.keys() & values_of(earlier).keys())
    return SetSettings(training_timeline(state.notice), json.dumps(values, sort_keys=True), max(related, default=0))


def why_not_set(state: ClubState, change: SetSettings) -> str:
    """Return why a change of settings cannot follow on a state, as a sentence; empty if it can."""
    if problem := _why_not_for_run(state, change.run):
        return problem
    keys = values_of(change).keys()
    is_known = keys <= set(STEERABLE) or commit_of(change) is not None
    if not keys or len(change.settings.encode()) > MAX_SETTINGS_BYTES or not is_known:
        return "It names no settings that a club can change while it trains."
    if MIX in keys and not _has_founding_sources(state, values_of(change)[MIX]):
        return OTHER_SOURCES
    if not 0 <= change.follows <= len(state.settings):
        return "It follows on changes that the trustees have not agreed on."
    # Requests have no order among them, so an old one could undo the newer one that was meant to correct it.
    for later in state.settings[change.follows :]:
        if later.settings == change.settings:
            return ALREADY_AGREED
        if both := sorted(keys & values_of(later).keys()):
            return f"Another change of {both[0]} came first. See `tessera set`, and ask again."
    if len(state.settings) >= MAX_CHANGES:
        return f"The run has had {MAX_CHANGES} changes."
    return ""


def why_not_allowed(state: ClubState, change: AllowScores) -> str:
    """Return the same for a budget of scores."""
    if problem := _why_not_for_run(state, change.run):
        return problem
    if not 0 < change.tokens < 2**63 or max(len(change.name), len(change.grant)) > 200:
        return "Its budget or its name is out of range."
    if len(with_budget(state, change).scores) > MAX_EVALUATORS:
        return f"At most {MAX_EVALUATORS} machines can evaluate a run."
    return ""


def with_budget(state: ClubState, change: AllowScores) -> ClubState:
    """Return the state in which a grant has this budget, in place of an earlier one."""
    others = (budget for budget in state.scores if budget.grant != change.grant)
    return replace(state, scores=(*others, change))


def values_of(change: SetSettings) -> dict[str, Any]:
    """Return the settings of a change by their keys; none if they are malformed."""
    try:
        values = json.loads(change.settings)
    except ValueError, RecursionError:
        return {}
    return values if isinstance(values, dict) else {}


def commit_of(change: SetSettings) -> int | None:
    """Return the checkpoint to which a change sends the run back; None if it does anything but that and a skip."""
    values = values_of(change)
    commit = values.get(GO_BACK)
    are_counts = all(type(value) is int and 0 <= value <= MAX_STEPS for value in values.values())
    return commit if values.keys() <= {GO_BACK, SKIP_STEPS} and are_counts else None


def _has_founding_sources(state: ClubState, mix: object) -> bool:
    """Whether a mix only gives other weights to the sources that the members have approved, and have copies of."""
    try:
        entries = _MIX.validate_python(mix, strict=True)
    except ValueError:
        return False
    named = mixed_fingerprint([("", entry["fingerprint"]) for entry in entries])
    return has_same_corpora(named, state.notice.data.fingerprint)


def commits_to_return_to(state: ClubState, intentions: Iterable[Intention]) -> set[int]:
    """Return the checkpoints that these requests name, as far as the trustees can still agree to them."""
    changes = (change for intention in intentions for change in intention.changes if isinstance(change, SetSettings))
    return {
        commit for change in changes if (commit := commit_of(change)) is not None and not why_not_set(state, change)
    }


def _why_not_for_run(state: ClubState, run: int) -> str:
    if state.is_ordered_by_host:
        return "This club's trustees are no members of it, so they cannot be asked from within."
    notice = state.notice
    if notice.in_training is None or not training_timeline(notice) <= run <= notice.first_timeline:
        return "The training run that it is for has ended."
    return ""
