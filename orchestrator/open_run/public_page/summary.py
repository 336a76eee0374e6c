"""`run.json`: all that the public page shows. Steps in its series count from 1, as on the page."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Annotated, Literal

from pydantic import StringConstraints

from orchestrator.open_run.migrations.page_formats import AS_FORMAT_2
from orchestrator.open_run.public_page.standings import FOUNDERS, UNITS, Account, Standings
from orchestrator.telemetry.format.changes import ShownChange

Point = tuple[int, float]
"""A step and a value."""
NO_NEWS_S = 50
"""Readers no longer believe a page that is older than this."""


def silent_state(state: str) -> str:
    """Return what readers make of a page that is older than that. A driver may be killed while its run stops."""
    if state in ("stopping", "stopped"):
        return "stopped"
    return "finished" if state == "finished" else "no news"


@dataclass(frozen=True)
class Row:
    """An account on the leaderboard. All of it follows from the signed records."""

    rank: int
    """From 1; 0 for the founders."""
    account: str
    name: str
    credit: int
    """Its tokens, each weighted by its stage's part of the model. All rows add up to about the trained tokens."""
    share: float
    """Its part of all credit."""
    tokens: int
    """The tokens that have passed its stages."""
    removed: int = 0
    """The number of its machines that were removed for wrong work."""


def rows_of(standings: Standings) -> list[Row]:
    """Return the contributors who have credit, the first one first, and then the founders."""
    accounts = {key: one for key, one in standings.accounts.items() if one.tokens}
    total = sum(one.credit for one in accounts.values()) or 1
    removed = Counter(account for start in standings.starts for _, account in start.forfeits.values())

    def row(rank: int, key: str, one: Account) -> Row:
        credit = (one.credit + UNITS // 2) // UNITS
        return Row(rank, key, one.name, credit, round(one.credit / total, 8), one.tokens, removed[key])

    ranked = sorted(accounts.keys() - {FOUNDERS}, key=lambda key: (-accounts[key].credit, key))
    founders = [row(0, FOUNDERS, accounts[FOUNDERS])] if FOUNDERS in accounts else []
    return [row(rank, key, accounts[key]) for rank, key in enumerate(ranked, 1)] + founders


@dataclass(frozen=True)
class Records:
    """The signed records of one start of the run; `segments.py` names its files."""

    start: Annotated[str, StringConstraints(pattern="^[0-9a-f]{12}$")]
    segments: int
    last_slot: int
    """The last segment may have later decisions, which this summary does not count yet."""


@dataclass(frozen=True)
class Evaluation:
    """One metric of a task over the steps."""

    task: str
    metric: str
    points: list[Point]


@dataclass(frozen=True)
class Stage:
    """The machines that serve a stage now."""

    layers: str
    reserved: bool
    founders: int = 0
    contributors: int = 0
    joining: int = 0
    """The contributors' machines that still fetch its state."""
    suspensions: tuple[str, ...] = ()
    """For each suspended machine, whose it is, why it gets no work, and what to check."""


@dataclass(frozen=True)
class Joining:
    """What a newcomer needs."""

    line: str = ""
    """Empty while none is open."""
    install: str = ""
    """A shell command that installs Tessera; empty if there is no source, or its URL is not known."""
    queue: int = 0
    """The machines that wait at the owner's door."""
    memory_gib: float = 0.0
    """The memory that the smallest open stage takes on a GPU."""
    min_tflops: float = 0.0
    min_up_mbps: float = 0.0
    needs_account: bool = False
    main_memory_gib: float = 0.0
    """The main memory that it takes besides."""
    disk_gb: float = 0.0
    gb_per_day: float = 0.0
    """The estimated traffic in each direction."""
    assumed_up_mbps: float = 0.0
    """The uplink for which that is estimated."""
    wheel: str = ""
    """The path of the lab's release in the page's folder; empty if the page installs from elsewhere."""
    disk_gb_per_day: float = 0.0
    """What a machine writes."""


@dataclass(frozen=True)
class About:
    """What the lab says of its run. The fields are settings of `public`."""

    title: str = ""
    description: str = ""
    lab: str = ""
    contact: str = ""
    data: str = ""
    license: str = ""
    reward: str = ""


@dataclass(frozen=True)
class Summary:
    """The run at one moment."""

    run_id: str
    owner: str
    """The owner's public key, in hex."""
    updated: float
    """Unix time in seconds."""
    state: str
    """starting, training, paused, stopping, stopped or finished."""
    parameters: int
    total_steps: int
    step: int = 0
    tokens: int = 0
    tokens_per_s: float | None = None
    remaining_s: float | None = None
    newest_loss: float | None = None
    loss: list[Point] = field(default_factory=list)
    validation: list[Point] = field(default_factory=list)
    speed: list[Point] = field(default_factory=list)
    evaluations: list[Evaluation] = field(default_factory=list)
    changes: list[ShownChange] = field(default_factory=list)
    stages: list[Stage] = field(default_factory=list)
    online: dict[str, int] = field(default_factory=dict)
    """Account -> its machines that compute now. Nobody signs this."""
    joining: Joining = field(default_factory=Joining)
    leaderboard: list[Row] = field(default_factory=list)
    missing_steps: list[tuple[int, int]] = field(default_factory=list)
    """First and last of each range of steps of which the page has no records."""
    records: list[Records] = field(default_factory=list)
    format: Annotated[Literal["tessera.page/2"], AS_FORMAT_2] = "tessera.page/2"
    omitted_rows: int = 0
    """The number of contributors with credit whom `leaderboard` leaves out while the run trains."""
    about: About = field(default_factory=About)
    url: str = ""
    """Where people read the page; empty if that is not known."""
    reason: str = ""
    """Why the run is paused."""
    problems: list[str] = field(default_factory=list)
    """What else is wrong with the run."""
    bottleneck: str = ""
    """A sentence on what limits its speed."""
    checkpoint: int | None = None
    """The step of its newest checkpoint."""
