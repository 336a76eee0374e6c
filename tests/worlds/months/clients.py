"""Asks a training for answers, keeps its serving records as drivers do, and counts what its members have earned."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from actors.inference.serving.events import Answered, Refused, Requested
from actors.inference.serving.requests import Request, Update
from orchestrator.ledger.serving_file import add_tallies
from orchestrator.telemetry.records.genesis import RunIdentity
from orchestrator.testing.home import Home
from tests.worlds.runtime.club import ClubWorld
from tests.worlds.runtime.generating_shards import inference_of

REQUEST = Request((1, 2) * 5, 4)
"""It repeats itself and is asked again and again, so it meets drafts and the prefix cache."""
TOKENS = len(REQUEST.prompt) + REQUEST.max_tokens
REQUEST_S = 7.0
COLLECT_S = 2.0
RECORDED_S = 10.0
"""This long after an answer, its records have to be on the disks of those that have seen it."""


def records_folder(home: Home) -> Path:
    """Return the folder with the serving records that a home has collected."""
    return home.folder / "report"


@dataclass
class _Call:
    """One request, as its client sees it."""

    gateway: Home
    process: object
    asked_at: float
    updates: list[Update] = field(default_factory=list)
    has_ended: bool = False
    witnesses: tuple[Home, ...] = ()
    """The gateway and the route, if the answer is complete and all of them have run until it had to be recorded."""
    is_undisturbed: bool = False


class Clients:
    """After `start`, they send a request to some founder every few seconds."""

    def __init__(self, world: ClubWorld) -> None:
        self._world = world
        self._gateways = list(world.homes.values())
        self._calls: list[_Call] = []
        self._cursors: dict[str, tuple[str, int]] = {}

    def start(self) -> None:
        """Begin to ask, and to collect the records."""
        self._world.kernel.after(REQUEST_S, self._ask)
        self._world.kernel.after(COLLECT_S, self._collect)

    @property
    def have_an_answer(self) -> bool:
        """Whether any request was answered to its end."""
        return any(update.finish for call in self._calls for update in call.updates)

    def check(self, seconds: float) -> None:
        """Raise Violation if a process that runs has left a request open for so long."""
        for call in self._calls:
            home = call.gateway
            is_open = not call.has_ended and home.runtime is call.process
            if is_open and self._world.now - max(call.asked_at, home.since) > seconds:
                raise self._world.violation(f"{home.name} has neither answered nor refused a request")

    def earned(self) -> tuple[Counter[str], Counter[str]]:
        """Return the least and the most tokens that each member has to be paid for, by its name.

        Both are the same for an answer without a fault. With one, a witness may lose its count, and each part of the
        answer may come from a new route that has computed the prompt again.
        """
        least = Counter[str]()
        most = Counter[str]()
        for call in self._calls:
            exact = {hop.name: TOKENS - first.cached_tokens for first in call.updates[:1] for hop in first.route}
            if call.witnesses and all(home.folder.exists() for home in call.witnesses):
                least.update(exact)
            if call.is_undisturbed:
                most.update(exact)
            else:
                for update in call.updates:
                    most.update({hop.name: TOKENS for hop in update.route})
        return least, most

    def _ask(self) -> None:
        world = self._world
        world.kernel.after(REQUEST_S, self._ask)
        home = world.kernel.rng.choice(self._gateways)
        if home.up and (inference := inference_of(home.runtime)):
            self._calls.append(call := _Call(home, home.runtime, world.now))
            home.inside(inference.serving.ask, lambda key: Requested(key, REQUEST), partial(self._receive, call))

    def _receive(self, call: _Call, reply: object) -> None:
        if isinstance(reply, Refused):
            call.has_ended = True
        elif isinstance(reply, Answered):
            call.updates.append(reply.update)
            call.has_ended = reply.update.finish is not None
            has_one_route = len({update.route for update in call.updates}) == 1
            call.is_undisturbed = has_one_route and self._world.liveness.disturbed_at < call.asked_at
            if call.has_ended and has_one_route:
                self._world.kernel.after(RECORDED_S, self._note_witnesses, call)

    def _note_witnesses(self, call: _Call) -> None:
        world = self._world
        route = call.updates[0].route
        homes = (call.gateway, *(world.named(hop.name) for hop in route))
        if all(home.up and home.since <= call.asked_at for home in homes):
            call.witnesses = homes

    def _collect(self) -> None:
        world = self._world
        world.kernel.after(COLLECT_S, self._collect)
        for home in world.up():
            if inference := inference_of(home.runtime):
                news = inference.accounts.exchange(self._cursors.get(home.peer, ("", 0)))
                self._cursors[home.peer] = news.cursor
                if news.tallies:
                    records_folder(home).mkdir(exist_ok=True)
                    add_tallies(records_folder(home), news.tallies, RunIdentity.of(world.genesis))
