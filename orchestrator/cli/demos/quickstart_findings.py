"""Turns the records of a finished quickstart into the sentences that it prints at the end. Pure functions.

Each function checks one claim, such as that no step was lost. A *bound* is the threshold that the claim must meet. If
the user has changed the training, `is_bound` is False, and missing the threshold does not fail the command.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.format.text import loss, share

MAX_LOSS_DIFFERENCE = 1e-5
MIN_REAL_WORDS = 0.7
_WORD = re.compile(r"[^\W\d_]+(?:'[^\W\d_]+)*")


@dataclass(frozen=True)
class Finding:
    """One line of the quickstart's summary."""

    sentence: str
    holds: bool | None = None
    """Whether it is within its bound; None if it has none."""


def peers(report: Mapping[str, Any], records: Sequence[CommitRecord]) -> Finding:
    """Say how the model was split. `report` is the run's report.json."""
    largest = report["max_model_share"]
    if largest is None or largest >= 1:
        return Finding("The model was not split: a peer held all of it.")
    members = [member for member in report["participants"] if member["share"]]
    parameters = round(max(member["parameters"] / member["share"] for member in members))
    workers = {name for record in records for name in _workers(record)}
    trained = f"{len(workers)} peers trained a model of {parameters:,} parameters."
    return Finding(f"{trained} None held more than {share(largest)} of it.", True)


def churn(killed: Iterable[str], newcomers: Iterable[str], records: Sequence[CommitRecord]) -> list[Finding]:
    """Say what has become of the peers that were killed or have joined. Steps count from 1."""
    findings = []
    for name in killed:
        last = max((record.step + 1 for record in records if name in _workers(record)), default=0)
        findings.append(Finding(f"{name} was killed after step {last}, and the others took over its work.", True))
    for name in newcomers:
        worked = [record for record in records if name in _workers(record)]
        if not worked:
            findings.append(Finding(f"The run ended before the newcomer {name} could compute."))
            continue
        first = worked[0]
        sentence = f"{name} joined, fetched stage {first.stages[name]}, and computed from step {first.step + 1} on."
        findings.append(Finding(sentence, True))
    return findings


def steps(records: Sequence[CommitRecord], planned: range, is_bound: bool) -> Finding:
    """Say whether each planned step was committed exactly once."""
    committed = [record.step for record in records]
    repeated = len(committed) - len(set(committed))
    missing = len(set(planned) - set(committed))
    lost = repeated + missing
    if lost:
        return Finding(f"{lost} of {len(planned)} steps were lost or trained twice.", False if is_bound else None)
    return Finding(f"No step was lost: all {len(planned)} were committed, each once.", True)


def losses(records: Sequence[CommitRecord], plain: Mapping[int, float], is_bound: bool) -> Finding:
    """Compare the loss of every step with that of one process. A missing or infinite loss is never close."""
    differences = [abs(_loss_of(record) - plain.get(record.step, math.nan)) for record in records]
    largest = max(differences) if differences and all(map(math.isfinite, differences)) else math.inf
    course = f"The loss went from {loss(records[0].loss)} to {loss(records[-1].loss)}. " if records else ""
    sentence = f"{course}One PyTorch process with the whole model differs by at most {largest:.1e} in any step"
    if not is_bound:
        return Finding(f"{sentence}.")
    return Finding(f"{sentence} (allowed: {MAX_LOSS_DIFFERENCE:.0e}).", largest <= MAX_LOSS_DIFFERENCE)


def words(prompts: Sequence[str], texts: Sequence[str], corpus: Iterable[str], is_bound: bool) -> Finding:
    """Count the written words that the training text has. The words of the prompts do not count."""
    written = []
    for prompt, text in zip(prompts, texts, strict=True):
        # Letters that follow a prompt without a space change its last word, which then counts.
        written += [match[0].lower() for match in _WORD.finditer(prompt + text) if match.end() > len(prompt)]
    unknown = set(written)
    for document in corpus:
        unknown.difference_update(_WORD.findall(document.lower()))
        if not unknown:
            break
    real = sum(word not in unknown for word in written)
    real_share = real / len(written) if written else 0.0
    sentence = f"{real} of the {len(written)} words that the model writes below are in the training text"
    if not is_bound:
        return Finding(f"{sentence} ({share(real_share)}).")
    return Finding(f"{sentence} ({share(real_share)}; needed: {share(MIN_REAL_WORDS)}).", real_share >= MIN_REAL_WORDS)


def _workers(record: CommitRecord) -> list[str]:
    return [name for name, microbatches in record.counted.items() if microbatches]


def _loss_of(record: CommitRecord) -> float:
    return math.nan if record.loss is None else record.loss
