"""Founds the club of a world with one training, by the state machines and notices of `tessera host` and `tessera join`.

The world chooses the stages, where the host would ask the planner. This happens before its clock starts, and nothing
fails meanwhile: `tests/worlds/life/` has the faults of a gathering, and the runs that follow the first.
"""

from __future__ import annotations

import os
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from actors.interface.spec import ParticipantSections, ParticipantSpec
from actors.transport.security.identity import Owner
from checkpoint.format.seal import OWNER
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.stored_state import StoredState
from orchestrator.club.formats.notice import Application, Notice
from orchestrator.club.life import events as life
from orchestrator.club.life.driver import TICK_S, LifeDriver
from orchestrator.club.life.goals import HostRequest
from orchestrator.club.life.guest_life import GuestLife
from orchestrator.club.life.host_life import TELL_S, HostLife
from orchestrator.club.versions.starts import Gathering
from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.planning.offers import Offer, Shortfall
from orchestrator.testing.home import EPOCH, Home
from orchestrator.trustees.key_folder import KeyFolder

HOST_ADDRESS = "memory:1"


@dataclass(frozen=True)
class Founder:
    """What a home has when its run starts."""

    key: KeyFolder
    """That of its trustee."""
    notice: Notice


def config_of(spec: ParticipantSpec) -> RunConfig:
    """Return the config from which a host would have made a spec."""
    data = DataConfig(fingerprint=spec.fingerprint)
    return RunConfig(run_id=spec.run_id, data=data, **ParticipantSections.taken_from(spec))


def found(homes: Sequence[Home], config: RunConfig, seed: int) -> dict[str, Founder]:
    """Let the first home gather the others, and return all by peer id. Raises ValueError if a host would refuse."""
    host = homes[0]
    with patch.dict(os.environ, XDG_STATE_HOME=str(host.folder)):
        training = Training(config.run_id, host.name, contacts=(HOST_ADDRESS,))
        _seeded_owner(training.folder / OWNER, seed)
        keys = {host.peer: KeyFolder.load_or_create(OWNER)}
        keys |= {one.peer: KeyFolder.load_or_create(f"{one.folder}/{one.name}") for one in homes[1:]}
        notices = _Members(training, config, homes, keys).gather()
    return {peer: Founder(key, notices[peer]) for peer, key in keys.items()}


def _seeded_owner(folder: Path, seed: int) -> Owner:
    """Create the same authority for the same seed. Its certificate is in the genesis, whose hash names a file."""
    key = Ed25519PrivateKey.from_private_bytes(random.Random(f"authority {seed}").randbytes(32))
    with (
        patch.object(Ed25519PrivateKey, "generate", lambda: key),
        patch("cryptography.x509.random_serial_number", lambda: 1),
        patch("actors.transport.security.identity.datetime", Mock(now=lambda zone: datetime.fromtimestamp(EPOCH, UTC))),
    ):
        return Owner.create(folder)


class _Members:
    """Carries out the effects of all homes in memory. Everybody has confirmed the list of founders in advance."""

    def __init__(
        self, training: Training, config: RunConfig, homes: Sequence[Home], keys: Mapping[str, KeyFolder]
    ) -> None:
        self._training = training
        self._config = config
        self._stages = {one.peer: one.spec.stage.index for one in homes}
        self._applications = {
            one.peer: Application("", str(keys[one.peer].key.public), Offer(one.name, one.name, "cpu", 0, 1.0))
            for one in homes
        }
        self._host = homes[0].peer
        self._now = 0.0
        self._drivers = {
            peer: LifeDriver(
                HostLife(HostRequest()) if peer == self._host else GuestLife(),
                partial(self._execute, peer),
                lambda: self._now,
            )
            for peer in self._stages
        }
        self._gathering: Gathering | None = None
        self._published: Notice | None = None
        self._present: dict[str, Application] = {}
        self._kept: dict[str, Notice] = {}
        self._started: dict[str, Notice] = {}

    def gather(self) -> dict[str, Notice]:
        """Return the notice with which each home starts its run."""
        for driver in self._drivers.values():
            driver.tell(life.Inspected(StoredState()))
        while waiting := [driver for peer, driver in self._drivers.items() if peer not in self._started]:
            if self._now > TELL_S:
                raise ValueError(f"The club is not founded. {self._published and self._published.missing}")
            self._now += TICK_S
            for driver in waiting:
                driver.tell(life.Tick())
        return self._started

    def _execute(self, peer: str, effect: life.Effect) -> life.Event | None:
        match effect:
            case life.Inspect():
                return life.Inspected(StoredState(self._kept.get(peer)))
            case life.Keep(notice):
                self._kept[peer] = notice
            case life.Draft(goal):
                self._gathering = Gathering(self._training, goal.number, self._config, goal=goal)
                return life.Drafted(self._gathering.draft())
            case life.Plan(guests):
                return life.Planned(self._plan(guests))
            case life.Publish(notice):
                self._published = notice
            case life.Ask(applies_to):
                return life.Answered((self._answer(peer, applies=applies_to is not None),))
            case life.StartRun(notice):
                self._started[peer] = notice
        return None

    def _plan(self, guests: life.Present) -> Notice | Shortfall:
        assert self._gathering is not None
        present = {self._host: self._applications[self._host], **guests}
        if len(present) < len(self._stages):
            return Shortfall(0.0, "Not all homes have come.")
        return self._gathering.start_with_stages(self._config, present, self._stages)

    def _answer(self, guest: str, *, applies: bool) -> life.Answer:
        notice = self._published
        assert notice is not None
        if applies and notice.founders:
            self._drivers[self._host].tell(life.Told(guest))
        elif applies and guest not in self._present:
            self._present[guest] = self._applications[guest]
            self._drivers[self._host].tell(life.Arrivals(dict(self._present)))
        return life.Answer(HOST_ADDRESS, notice, b"", "")
