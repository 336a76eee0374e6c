"""The period of a payout: the tokens that were served since an earlier statement.

Serving records are running totals without a time. Subtracting what a statement has counted needs no clock, and it pays
each token once, also one whose record arrives late.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from pydantic import NonNegativeInt, TypeAdapter

from checkpoint.storage.atomic_file import atomic_write
from orchestrator.audit.shares.lineage import CountedRun
from orchestrator.audit.verification.served_tokens import KeyUsage
from orchestrator.config.job_files import check_outside_job
from orchestrator.telemetry.records.genesis import RunIdentity

MAX_BYTES = 256 << 20
FIGURES = ("requests", "prompt_tokens", "completion_tokens")


@dataclass(frozen=True)
class Counted:
    """All that statements have counted up to some moment. It is the entry `counted` of `tessera shares --json`."""

    runs: dict[str, dict[str, NonNegativeInt]] = field(default_factory=dict)
    """For each run, the tokens of each participant in each stage, and the figures of each API key."""
    format: Literal["tessera.counted/1"] = "tessera.counted/1"

    def advanced(self, runs: Sequence[CountedRun]) -> Counted:
        """Return what is counted with these runs. No total falls, so records that come back are not paid again."""
        return Counted(self.runs | {_name(run): dict(_totals(run) | self._of(run)) for run in runs})

    def rest_of(self, run: CountedRun) -> CountedRun:
        """Return a run without the serving that is counted here."""
        rest = _totals(run) - self._of(run)
        tokens = {place: number for place in run.served.tokens if (number := rest[_place(*place)])}
        keys = [
            KeyUsage(usage.key, *figures)
            for usage in run.served.keys
            if any(figures := [rest[f"{name} {usage.key}"] for name in FIGURES])
        ]
        return replace(run, served=replace(run.served, tokens=tokens, keys=keys))

    def lacking(self, runs: Sequence[CountedRun]) -> Iterator[str]:
        """Yield the ids of the runs of which more is counted than their records have now."""
        now = {_name(run): _totals(run) for run in runs}
        return (name.partition(" ")[0] for name, old in self.runs.items() if Counter(old) - now.get(name, Counter()))

    def to_json(self) -> dict[str, Any]:
        """Return JSON types."""
        return asdict(self)

    def _of(self, run: CountedRun) -> Counter[str]:
        return Counter(self.runs.get(_name(run), {}))


def _name(run: CountedRun) -> str:
    identity = RunIdentity.of(run.stored.genesis)
    return f"{identity.run_id} {identity.owner} {identity.config_hash}"


def _place(peer: str, stage: int) -> str:
    return f"tokens {peer} {stage}"


def _totals(run: CountedRun) -> Counter[str]:
    tokens = {_place(*place): number for place, number in run.served.tokens.items()}
    return Counter(tokens | {f"{name} {one.key}": getattr(one, name) for one in run.served.keys for name in FIGURES})


def read_counted(path: str, runs: Sequence[CountedRun]) -> Counted:
    """Return what an earlier statement about the model of these runs has counted. Raises ValueError."""
    try:
        with Path(path).expanduser().open("rb") as file:
            counted = TypeAdapter(Counted).validate_python(json.loads(file.read(MAX_BYTES))["counted"])
    except OSError as error:
        raise ValueError(f"--since {path} cannot be read: {error.strerror or error}.") from None
    except ValueError, LookupError, TypeError, RecursionError:
        raise ValueError(
            f"--since {path} is not a whole statement as `tessera shares` writes it with --save."
        ) from None
    if not any(_name(run) in counted.runs for run in runs):
        raise ValueError(f"--since {path} is a statement about another model.")
    return counted


def save_statement(path: str, statement: Mapping[str, Any]) -> None:
    """Write a new file. An earlier statement is the only record of what was paid, so it stays. Raises ValueError."""
    place = Path(path).expanduser()
    check_outside_job("--save", path)
    try:
        if place.exists():
            raise ValueError(f"--save {path} exists already. Give each statement a name of its own.")
        with atomic_write(place, 0o644) as file:
            file.write(json.dumps(statement, indent=1).encode() + b"\n")
    except OSError as error:
        raise ValueError(f"--save {path} cannot be written: {error.strerror or error}.") from None
