"""The commands with which labs cut their training anew, typed on their login nodes."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.founding.declarations import own_declaration
from orchestrator.club.founding.joining import approve_founding
from orchestrator.club.log.changes import CutAnew, Intention, SignCuts
from orchestrator.club.people.governance import Governance
from orchestrator.club.short_visits import exchange_mail, send_mail
from tests.integration.switching.player import Player
from tests.worlds.life.labs.founding import Founding
from tests.worlds.life.labs.story import Lab
from tests.worlds.life.machine import CLUB


class Cutting(Founding):
    """One request of the host, for these labs. Its methods raise Violation."""

    def __init__(self, player: Player, labs: Sequence[Lab], resized: Sequence[Lab] = ()) -> None:
        super().__init__(player.world, replace(player.story.founding, labs=tuple(labs)))
        self._player = player
        self._declaring = [lab for lab in labs if lab.name not in player.jobs or lab in resized]
        self._new = [lab for lab in labs if lab.name not in player.jobs]
        self._mail = self._mail.with_name(f"mail {player.world.now:.0f}")
        self._sites = self._mail / self._sites.name
        self._file = self._mail / self._file.name

    def ask(self, *settings: str) -> Intention:
        """Take the steps of the host and of the new labs, which then submit their jobs. Return the request."""
        jobs = {lab.name: self._player.add_job(lab) for lab in self._new}
        self._write_plans()
        command = partial(self._as_host, sites=str(self._sites), set=list(settings))
        command(cut_anew=[])
        for lab in self._declaring:
            self._declare(lab)
        senders = self._guests if self._host.name != self._player.story.labs[0].name else self._declaring
        for lab in senders:  # a successor has none
            shutil.copy(own_declaration(self._machine(lab).folder), self._mail)
        command(cut_anew=[f"{lab.name}.declaration" for lab in senders])
        (request,) = self._run(self._host, partial(_own_requests, self._host, CutAnew))
        for lab in self._new:
            console = self._world.console(self._machine(lab))
            assert self._run(lab, partial(approve_founding, self._file, request.code, console))
            jobs[lab.name].submit(0.0)
        self._player.jobs |= jobs
        return request

    def take_over(self, trustees: Sequence[Lab]) -> None:
        """Let the first lab become the host, with the consent of these others."""
        self._mail.mkdir(exist_ok=True)
        self._as_host(take_over=True)
        (request,) = self._run(self._host, partial(_own_requests, self._host, SignCuts))
        for lab in trustees:
            self.consent(lab, request)
        successor = self._machine(self._host)
        self._player.play_until(lambda: successor.state and successor.state.charter.host == successor.name)
        self._as_host(take_over=True)

    def consent(self, lab: Lab, request: Intention) -> None:
        """Wait until the request has come to a lab, and run `tessera trustee approve` there."""
        network = self._world.system.network

        def approve() -> bool:
            club = exchange_mail(club_named(CLUB), network)
            questions = [one for one in Governance(club).questions() if one.code == request.code]
            for question in questions:
                question.agree()
                send_mail(club, lambda line: None, network)
            return bool(questions)

        self._player.play_until(partial(self._run, lab, approve))


def _own_requests(lab: Lab, kind: type) -> list[Intention]:
    rules = Governance(club_named(f"{CLUB}/{lab.name}"))
    own = (request for request in rules.own_requests() if not rules.is_being_withdrawn(request))
    return [request for request in own if isinstance(request.changes[0], kind)]
