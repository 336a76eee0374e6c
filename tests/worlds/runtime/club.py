"""A hosted training in the joint world: the shipped settings, a folder of checkpoints for each home, and trustees."""

from __future__ import annotations

import random
import shutil
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

from actors.interface.config import MeshConfig
from actors.interface.spec import ParticipantSpec
from actors.interface.status import RunPhase
from actors.participant.storage.state_dir import KEPT
from actors.steps.consensus.decision import Decision
from checkpoint.catalog import CheckpointState, catalog
from checkpoint.format.manifest import Manifest
from checkpoint.kept import missing_bytes
from checkpoint.sealing.format.keys import PublicKey
from checkpoint.storage.store import Store
from orchestrator.club.folder.settings import DEFAULTS, KEEPERS, kept_url
from orchestrator.club.formats.charters import with_charter
from orchestrator.config.given import from_file
from orchestrator.config.loading import config_hash
from orchestrator.config.validation import validated
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.run.participants.founding import genesis_of
from orchestrator.testing.home import EPOCH, Home
from orchestrator.testing.stub_crypto import StubCrypto
from orchestrator.trustees.key_folder import KeyFolder
from orchestrator.trustees.rules import Policy
from orchestrator.trustees.service import Trustee
from orchestrator.trustees.stored_runs import StoredRuns, post_genesis
from tests.worlds.runtime.founding import HOST_ADDRESS, config_of, found
from tests.worlds.runtime.generating_shards import GeneratingNumpyShards
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld

ANSWER_S = 2.0
"""The time between two looks of a trustee while somebody loads a checkpoint."""


def club_spec(stages: int, steps: int, file: str = "club.yaml") -> ParticipantSpec:
    """Return the worlds' tiny model with the protocol's settings of `tessera host` and of a shipped config."""
    shipped = validated({**DEFAULTS, **from_file(str(RUN_CONFIGS / file))})
    tiny = base_spec(stages, 1)
    # Lessons need a pretrained model, so the launcher would make the same of the shipped objective.
    train = replace(shipped.train, objective="next-token", auto_steps=False)
    train = replace(train, validation_microbatches=1) if shipped.train.teaches else train
    return replace(
        tiny,
        model=replace(tiny.model, intermediate_size=512),  # its halves are then nearly equal
        optimizer=replace(tiny.optimizer, lr=1e-4),  # rounding errors stay small for many thousand steps
        layout=replace(shipped.layout, stages=stages),
        train=replace(train, steps=steps, seq_len=tiny.train.seq_len, auto_seq_len=False, microbatch_size=1),
        averaging=shipped.averaging,
        consensus=shipped.consensus,
        mesh=MeshConfig(profile=shipped.mesh.profile, hosted=True, contacts=[HOST_ADDRESS]),
        checkpoint=replace(shipped.checkpoint, keepers=KEEPERS, trustees=[], training=tiny.run_id, admission="host"),
    )


@dataclass
class _Person:
    key: KeyFolder
    trustee: Trustee | None = None


class _TicketCrypto(StubCrypto):
    """Everybody but the host has come with a ticket."""

    def ticket(self, credential: bytes) -> str:
        host = next(peer for peer in self._secrets if peer)
        return "" if credential[:32].hex() == host else credential[:16].hex()


class ClubWorld(RuntimeWorld):
    """The first home hosts, and the founders are the trustees. The arguments are those of `RuntimeWorld`."""

    crypto = _TicketCrypto

    def __init__(self, seed: int, layout: Sequence[int], spec: ParticipantSpec, **options: Any) -> None:
        self._people: dict[str, _Person] = {}
        self.absent_trustees: set[str] = set()
        """The homes whose trustees do not answer, although their participants may run."""
        with ExitStack() as stack:
            # Keys and dates are part of the names of files, which decide from whom a file is fetched.
            stack.enter_context(patch("secrets.token_bytes", random.Random(f"keys {seed}").randbytes))
            stack.enter_context(patch("actors.participant.checkpoints.time", Mock(time=lambda: EPOCH + self.now)))
            super().__init__(seed, layout, spec, **{"shards": GeneratingNumpyShards, **options})
            self._seeded = stack.pop_all()
        self._answer()

    def close(self) -> None:
        """Also make keys random again."""
        super().close()
        self._seeded.close()

    def _start(self, home: Home, first: tuple[str, ...]) -> None:
        if not self._people:
            self._gather()
        settings = replace(self.spec.checkpoint, url=self.spec.checkpoint.url or kept_url(home.folder))
        home.spec = replace(home.spec, checkpoint=settings)
        if person := self._people.get(home.peer):
            runs = StoredRuns(self.store(home), StubCrypto(self._secrets, ""))
            person.trustee = Trustee(person.key, runs, self._policy, lambda line: self.say(home, line))
        super()._start(home, (HOST_ADDRESS,))

    def _gather(self) -> None:
        """Let the homes found their club, and give each the settings and the genesis of its notice."""
        homes = list(self.homes.values())
        store = replace(self.spec.checkpoint, url=self.spec.checkpoint.url or kept_url(homes[0].folder))
        config = config_of(replace(self.spec, checkpoint=store))
        founders = found(homes, config, self.seed)
        notice = founders[homes[0].peer].notice
        config = replace(config, checkpoint=with_charter(self.spec.checkpoint, notice.charters))
        genesis = genesis_of(config, notice.founders, notice.charters[0].authority.encode(), notice.founding)
        assert genesis is not None
        assert notice.sealed is not None
        self.genesis = genesis
        self.spec = replace(self.spec, checkpoint=config.checkpoint, config_hash=config_hash(config))
        self._policy = Policy(frozenset({PublicKey.parse(config.checkpoint.owner)}))
        for home in homes:
            founder = founders[home.peer]
            self._people[home.peer] = _Person(founder.key)
            stages = tuple((one.peer_id, one.stage) for one in founder.notice.founders)
            home.spec = replace(home.spec, config_hash=self.spec.config_hash, founders=stages)
            post_genesis(self.store(home), genesis, bytes.fromhex(notice.sealed["sealed"]["endorsement"]))

    def _answer(self) -> None:
        if any(home.participant and home.participant.context.timeouts.is_running(("fetch",)) for home in self.up()):
            for home in self.up():
                if (person := self._people.get(home.peer)) and person.trustee and home.peer not in self.absent_trustees:
                    person.trustee.answer_all()
        self.kernel.after(ANSWER_S, self._answer)

    def store(self, home: Home) -> Store:
        """Return a home's folder of checkpoints, or the store that all share."""
        return Store.open(self.spec.checkpoint.url or str(home.folder / KEPT))

    @property
    def newest(self) -> Decision | None:
        """The last decision that anybody knows."""
        return next(reversed(self.invariants.decisions.values()), None)

    @property
    def step(self) -> int:
        """The number of committed steps."""
        return self.newest.step if self.newest else 0

    @property
    def steps_lost(self) -> int:
        """The number of committed steps that rollbacks have given up."""
        return sum(step - commit for step, commit in self.newest.rollbacks) if self.newest else 0

    @property
    def has_trustees(self) -> bool:
        """Whether enough trustees are on to open a checkpoint."""
        return sum(home.peer in self._people for home in self.up()) >= self.spec.checkpoint.trustees_needed

    def shut_down(self, *homes: Home) -> None:
        """Send SIGTERM to these homes, and switch each off when it has ended. That has to take less than 90 s."""
        for home in homes:
            assert home.runtime is not None
            home.inside(home.runtime.leave, "it shuts down")

        def are_off() -> bool:
            for home in homes:
                if home.runtime is not None and home.runtime.phase() is RunPhase.LEFT:
                    self.crash(home, machine=True)
            return not any(home.up for home in homes)

        self.until(are_off, 90, f"the shutdown of {', '.join(home.name for home in homes)}")

    def switch_on(self, home: Home) -> None:
        """Repeat a home's command."""
        home.gone = False
        self.restart(home)

    def wipe(self, home: Home) -> None:
        """Lose a home's disk for good, with its trustee's key."""
        self.crash(home, machine=True)
        home.gone = True
        shutil.rmtree(home.folder)

    def back_up(self, home: Home) -> Path:
        """Copy a home's state directory, and return the copy."""
        copy = self.folder / "backups" / f"{home.name}-{self.now:.3f}"
        shutil.copytree(home.folder, copy)
        return copy

    def restore(self, home: Home, copy: Path) -> None:
        """Switch a home off, and replace its state directory by a copy."""
        self.wipe(home)
        shutil.copytree(copy, home.folder, dirs_exist_ok=True)  # a thread of the dead process may still write
        self.invariants.not_saved(home.peer)  # its vote may be older than what it has sent

    def checkpoints(self) -> list[Manifest]:
        """Return those that any home has a manifest of, the newest first."""
        entries = (one for home in self.homes.values() for one in catalog(self.store(home)))
        found = {one.id: one.manifest for one in entries if one.manifest and one.state is CheckpointState.GOOD}
        return [found[id] for id in sorted(found, reverse=True)]

    def copies(self, manifest: Manifest, homes: Sequence[Home] | None = None) -> int:
        """Return on how many of these disks, or of all, the rarest part of a checkpoint is."""
        stores = [self.store(home) for home in (self.homes.values() if homes is None else homes)]
        parts = [replace(stage, parts=(part,)) for stage in manifest.stages for part in stage.parts]
        return min(sum(not missing_bytes(one, replace(manifest, stages=(part,))) for one in stores) for part in parts)
