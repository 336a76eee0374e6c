"""Turns counted work into shares and payouts. All arithmetic is exact."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction

from pydantic import TypeAdapter, ValidationError

from orchestrator.audit.shares.lineage import CountedRun
from orchestrator.audit.verification.contributions import parameters_of
from orchestrator.config.shares import SharesConfig
from orchestrator.migrations.stored_settings import as_hashed
from orchestrator.telemetry.records.genesis import Genesis, LedgerError
from sharding.config import ModelConfig
from sharding.plan.presets import embedding_parameters

MAX_DECIMALS = 18
PayeeOf = Callable[[str, str, str], str]
"""Run id, name and peer id of a participant -> who gets its share; empty for itself."""


@dataclass
class Share:
    """One contributor: a key, or a person or a payee with several."""

    name: str
    peer_ids: set[str] = field(default_factory=set)
    runs: set[str] = field(default_factory=set)
    trained_tokens: int = 0
    """The training tokens that have passed its stage."""
    served_tokens: int = 0
    training: Fraction = Fraction(0)
    """The contributor's part of the whole that comes from training."""
    serving: Fraction = Fraction(0)
    data: Fraction = Fraction(0)
    credit: int = 0
    """All its work, in tokens that have trained the whole model. A public page counts in the same unit."""

    @property
    def share(self) -> Fraction:
        """The contributor's whole share. The shares of all contributors add up to one."""
        return self.training + self.serving + self.data


@dataclass(frozen=True)
class VersionData:
    """Whose data one version of a club has learned."""

    number: int
    first_timeline: int
    """The first timeline of the run that has trained it."""
    people: Mapping[str, Fraction]


def whose_data(number: int, people: Mapping[str, Fraction]) -> str:
    """Return the sentence about the data of one version."""
    parts = ", ".join(f"{person} ({float(share):.0%})" for person, share in people.items())
    return f"Version {number} has the data of {parts}."


def data_of(run: CountedRun, versions: Sequence[VersionData]) -> VersionData | None:
    """Return the version that a run has trained."""
    is_training = bool(run.trained)
    return next((one for one in versions if is_training and one.first_timeline == run.stored.first_timeline), None)


def stated_rule(run: CountedRun) -> SharesConfig | None:
    """Return the rule that a run's participants have signed; None if it has only defaults. Raises LedgerError."""
    genesis = run.stored.genesis
    stated = as_hashed(genesis.settings).get("shares") if run.has_signed_settings else None
    try:
        return TypeAdapter(SharesConfig).validate_python(genesis.all_settings["shares"]) if stated else None
    except ValidationError:
        raise LedgerError(f"Run {run.stored.genesis.run_id} has a rule for shares that is not known here.") from None


def stage_costs(genesis: Genesis, rule: SharesConfig) -> list[Fraction]:
    """Return each stage's part of the model, so that runs with other layouts compare."""
    costs = parameters_of(genesis)
    if rule.stage_cost == "compute":
        costs[0] -= embedding_parameters(ModelConfig(**genesis.all_settings["model"]))
    elif rule.stage_cost == "equal":
        costs = [1] * len(costs)
    return [Fraction(cost, sum(costs)) for cost in costs]


def shares_of(
    runs: Sequence[CountedRun], rule: SharesConfig, payee_of: PayeeOf, versions: Sequence[VersionData] = ()
) -> list[Share]:
    """Return the contributors, the largest first; none if no work has a weight."""
    found: dict[tuple[str, str], Share] = {}
    newest_names = {
        account: run.members.people[peer]
        for run in sorted(runs, key=lambda run: run.stored.order)
        for peer, account in run.members.accounts.items()
    }
    for run in runs:
        run_id = run.stored.genesis.run_id
        costs = stage_costs(run.stored.genesis, rule)
        trained = Counter({(one.peer_id, stage): n for one in run.trained for stage, n in one.tokens.items()})
        served = Counter(run.served.tokens)
        for peer, stage in trained | served:
            if peer in run.members.barred and peer not in run.members.forfeits:
                continue
            name = run.members.names[peer]
            payee = payee_of(run_id, name, peer) or _person(run, peer, payee_of, newest_names)
            share = found.setdefault((payee, "" if payee else peer), Share(payee or name))
            share.peer_ids.add(peer)
            share.runs.add(run_id)
            share.trained_tokens += trained[peer, stage]
            share.served_tokens += served[peer, stage]
            share.training += trained[peer, stage] * costs[stage] * Fraction(str(rule.training_weight))
            share.serving += served[peer, stage] * costs[stage] * Fraction(str(rule.serving_weight))
    for run in runs if rule.data_weight else ():
        version = data_of(run, versions)
        tokens = sum(one.tokens.get(0, 0) for one in run.trained)
        for person, part in version.people.items() if version else ():
            peer = min((one for one, name in run.members.people.items() if name == person), default="")
            payee = _person(run, peer, payee_of, newest_names) or person
            share = found.setdefault((payee, ""), Share(payee))
            share.runs.add(run.stored.genesis.run_id)
            share.data += tokens * part * Fraction(str(rule.data_weight))
    if not (total := sum(one.share for one in found.values())):
        return []
    for share in found.values():
        share.credit = round(share.share / Fraction(str(rule.training_weight or 1)))
        share.training = share.training / total
        share.serving = share.serving / total
        share.data /= total
    return sorted(found.values(), key=lambda one: (-one.share, one.name, min(one.peer_ids, default="")))


def _person(run: CountedRun, peer: str, payee_of: PayeeOf, newest_names: Mapping[str, str]) -> str:
    """Return the person who owns a machine, or the payee of that person's first machine; empty if none is known.

    `newest_names` has that of each account of an open run.
    """
    members = run.members
    if (person := members.people.get(peer)) is None:
        return ""
    first = min((one for one, owner in members.people.items() if owner == person), key=members.names.__getitem__)
    run_id = run.stored.genesis.run_id
    newest = newest_names.get(members.accounts.get(peer, ""), person)
    return payee_of(run_id, person, first) or payee_of(run_id, newest, first) or newest


def percent_text(share: float | Fraction) -> str:
    """Return a share as every table and page shows it. It is rounded alone, so the other rows have no effect on it."""
    return f"{round(float(share), 8):.2%}"  # a public page stores eight decimals


def divided(amount: Decimal, shares: Sequence[Fraction]) -> list[Decimal]:
    """Return parts with the amount's decimals that add up to it, by Hamilton's method of the largest remainder."""
    decimals = max(0, -int(amount.as_tuple().exponent))
    units = int(Fraction(amount) * 10**decimals)
    parts = [math.floor(share * units) for share in shares]
    by_remainder = sorted(range(len(parts)), key=lambda place: parts[place] - shares[place] * units)
    for place in by_remainder[: units - sum(parts)]:
        parts[place] += 1
    return [Decimal(f"{part}e-{decimals}") for part in parts]


def read_amount(text: str, decimals: int | None = None) -> Decimal:
    """Return an amount with these decimals; by default with its own, and at least two. Raises ValueError."""
    written = re.fullmatch(rf"([0-9]{{0,30}})(?:\.([0-9]{{0,{MAX_DECIMALS}}}))?", text.strip())
    if written is None or not written[0].strip("."):
        raise ValueError(f"--amount {text!r} must be digits with at most one point, such as 1500 or 1500.50.")
    whole = written[1]
    fraction = written[2] or ""
    decimals = max(2, len(fraction)) if decimals is None else decimals
    if not 0 <= decimals <= MAX_DECIMALS:
        raise ValueError(f"--decimals must be from 0 to {MAX_DECIMALS}.")
    if fraction[decimals:].strip("0"):
        raise ValueError(f"--amount {text} cannot be divided exactly with --decimals {decimals}.")
    return Decimal(f"0{whole}.{fraction[:decimals].ljust(decimals, '0')}")
