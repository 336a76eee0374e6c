"""Checks a run's serving records, and says who has served how much, and for which API key.

A participant is credited with the tokens for which both the gateway and a neighbour on the route have signed. Where
the gateway is that neighbour, the participant must have signed for the same route, so that no key alone creates credit.
Only in a model of one stage, the gateway's word is enough for the work of others.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any

from actors.interface.tallies import Row, Tally, TallyBook, Witness
from actors.steps.consensus.contributors import public_name
from actors.steps.consensus.proof import ProvenDecision
from actors.transport.security.identity import is_signed
from orchestrator.audit.verification.people import people_of
from orchestrator.ledger.ledger_file import NAME, Ledger
from orchestrator.ledger.proofs.proven_run import ProvenRun
from orchestrator.ledger.serving_file import PATTERN, read_serving
from orchestrator.telemetry.records.genesis import Genesis, LedgerError, RunIdentity

LEDGERS = f"{Path(NAME).stem}*{Path(NAME).suffix}"
"""A run id that is used again leaves the earlier ledgers under numbered names."""


@dataclass(frozen=True)
class Members:
    """Everybody who has had a place in a run."""

    names: Mapping[str, str]
    """Peer id -> name."""
    barred: frozenset[str]
    """Peer ids of those that the run has removed for false work or for a lie."""
    people: Mapping[str, str] = field(default_factory=dict)
    """Peer id -> the person whose machine it is, as far as tickets have named one."""
    forfeits: Mapping[str, int] = field(default_factory=dict)
    """The members of `barred` that keep what they have earned before a step, by peer id. A liar keeps nothing."""
    accounts: Mapping[str, str] = field(default_factory=dict)
    """Peer id -> account, for the contributors of an open run. An account may change its name."""


def members_of(genesis: Genesis, decisions: Iterable[ProvenDecision], run: ProvenRun) -> Members:
    """Return the members by the proven ones of these decisions."""
    names = {one.peer_id: one.name for one in genesis.members}
    liars = set[str]()
    view = -1
    groups: dict[str, str] = {}
    contributors = set[str]()
    for decision in (proven.decision for proven in islice(decisions, run.decisions)):
        liars.update(decision.liars_removed)
        if decision.view_number != view:
            present = {one.peer_id: one.name for one in decision.members}
            known = {peer: name for peer, name in names.items() if present.get(peer, name) == name}
            names = known | present  # in the order in which the names have come
            view = decision.view_number
            groups |= decision.group_by_peer
            contributors |= decision.contributors
    convicted = (one for one in run.convictions if one.peer_id not in liars)
    forfeits = {one.peer_id: one.forfeits_from for one in convicted if one.forfeits_from is not None}
    # Two accounts may have chosen the same name.
    accounts = {peer: groups[peer] for peer in names if peer in contributors}
    labels = {account: f"{public_name(names[peer])} ({account})" for peer, account in accounts.items()}  # the newest
    people = people_of(names, groups) | {peer: labels[account] for peer, account in accounts.items()}
    return Members(names, frozenset({*liars, *forfeits}), people, forfeits, accounts)


@dataclass
class KeyUsage:
    """What the gateways have signed for one API key."""

    key: str
    """The key's name; empty for requests without one."""
    requests: int = 0
    prompt_tokens: int = 0
    completion_tokens: int = 0


@dataclass
class Served:
    """What the valid serving records of a run say."""

    records: int = 0
    tokens: dict[tuple[str, int], int] = field(default_factory=dict)
    """Peer id and stage -> tokens that it is credited with."""
    unconfirmed: int = 0
    """Tokens, added over the stages, that only a gateway or only a neighbour has signed for."""
    keys: list[KeyUsage] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    """Sentences about records that do not count."""
    names: Mapping[str, str] = field(default_factory=dict)
    """The participants' names, by peer id."""

    def to_json(self) -> dict[str, Any]:
        """Return JSON types, without the problems."""
        participants = [
            {"name": self.names[peer], "peer_id": peer, "stage": stage, "tokens": tokens}
            for (peer, stage), tokens in self.tokens.items()
        ]
        counts = {"records": self.records, "unconfirmed_tokens": self.unconfirmed}
        return counts | {"participants": participants, "api_keys": [asdict(usage) for usage in self.keys]}


def served_tokens(folders: Sequence[Path], genesis: Genesis, members: Members) -> Served:
    """Check the records of a run in the folders of its sites. Of a page that several have, the newest counts."""
    run = RunIdentity.of(genesis)
    book = TallyBook()
    problems = list[str]()
    for path in sorted(path for folder in folders for path in folder.glob(PATTERN)):
        try:
            records = read_serving(path)
        except LedgerError as error:
            problems.append(str(error))
            continue
        if records.run != run:
            if records.run not in _runs_in(path.parent):
                problems.append(f"{path} has the records of another run, {records.run.run_id!r}.")
            continue
        problems += [f"Line {line} of {path} is no serving record." for line in records.damaged]
        first_lines: dict[tuple[str, str], int] = {}
        for line, tally in records.tallies.items():
            if not (why := why_invalid(tally, run, members)):
                first = first_lines.setdefault((tally.signer, tally.page), line)
                why = "" if first == line else f"repeats the record in line {first}; it counts once"
                book.add(tally)
            if why:
                problems.append(f"Line {line} of {path} {why}.")
    tallies = book.since()
    stages = int(genesis.settings["layout"]["stages"])
    rows = [
        (one.signer, row) for one in tallies for row in one.rows if row.peer_id in members.names and row.stage < stages
    ]
    tokens, unconfirmed = _credited(rows, stages)
    return Served(len(tallies), tokens, unconfirmed, _by_key((row for _, row in rows), stages), problems, members.names)


def _runs_in(folder: Path) -> Iterator[RunIdentity]:
    for path in folder.glob(LEDGERS):
        try:
            yield RunIdentity.of(Ledger(folder, path.name).genesis)
        except LedgerError:
            continue


def why_invalid(tally: Tally, run: RunIdentity, members: Members) -> str:
    """Return the end of a sentence that says why a record does not count; empty if it counts."""
    if tally.signer not in members.names:
        return "is a serving record by a key that was no member of this run"
    name = members.names[tally.signer]
    if not is_signed(tally.signer, tally.text(run.run_id, run.config_hash), tally.signature):
        return f"is a serving record that {name} has not signed for this run"
    return "" if tally.is_plausible else f"is a serving record in which {name} signs for what it cannot have seen"


def _credited(rows: Iterable[tuple[str, Row]], stages: int) -> tuple[dict[tuple[str, int], int], int]:
    """Return `Served.tokens` and `Served.unconfirmed`, given each row with its signer."""
    signed: dict[tuple[str, str, int], Counter[Witness]] = defaultdict(Counter)
    beside_gateway = Counter[tuple[str, str, int, Witness]]()
    agreed = Counter[tuple[str, str, int, Witness]]()
    for signer, row in rows:
        by = signed[row.gateway, row.peer_id, row.stage]
        if row.witness is not Witness.GATEWAY and signer == row.gateway:
            beside_gateway[row.gateway, row.peer_id, row.stage, row.witness] += row.tokens
        else:
            by[row.witness] += row.tokens
        if row.witness is not Witness.GATEWAY and row.peer_id == row.gateway:
            step, opposite = (-1, Witness.AFTER) if row.witness is Witness.BEFORE else (1, Witness.BEFORE)
            agreed[row.gateway, signer, row.stage + step, opposite] += row.tokens
    for (gateway, peer, stage, witness), both in (beside_gateway & agreed).items():
        signed[gateway, peer, stage][witness] += both
    tokens = Counter[tuple[str, int]]()
    unconfirmed = 0
    for (gateway, peer, stage), by in signed.items():
        beside = by[Witness.GATEWAY] if stages == 1 and gateway != peer else max(by[Witness.BEFORE], by[Witness.AFTER])
        tokens[peer, stage] += min(by[Witness.GATEWAY], beside)
        unconfirmed += abs(by[Witness.GATEWAY] - beside)
    return dict((+tokens).most_common()), unconfirmed


def _by_key(rows: Iterable[Row], stages: int) -> list[KeyUsage]:
    return merged_usage(
        KeyUsage(row.key, row.requests, row.prompt_tokens + row.cached_tokens, row.new_tokens)
        for row in rows
        if row.witness is Witness.GATEWAY and row.stage == stages - 1
    )


def merged_usage(parts: Iterable[KeyUsage]) -> list[KeyUsage]:
    """Return the sums by key, the largest first."""
    found: dict[str, KeyUsage] = {}
    for part in parts:
        usage = found.setdefault(part.key, KeyUsage(part.key))
        usage.requests += part.requests
        usage.prompt_tokens += part.prompt_tokens
        usage.completion_tokens += part.completion_tokens
    return sorted(found.values(), key=lambda one: (-one.prompt_tokens - one.completion_tokens, one.key))
