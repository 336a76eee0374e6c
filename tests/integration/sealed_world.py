"""Whole participants of a sealed run in one process, with trustees that answer through its store."""

from __future__ import annotations

from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from fsspec.implementations.memory import MemoryFileSystem

from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.committee import founding_text
from actors.transport.security.identity import Owner
from checkpoint.catalog import newest_good
from checkpoint.config import CheckpointConfig
from checkpoint.storage.store import Store
from orchestrator.telemetry.records.genesis import Genesis, settings_hash
from orchestrator.testing.stub_crypto import StubCrypto
from orchestrator.trustees.key_folder import KeyFolder
from orchestrator.trustees.rules import Policy
from orchestrator.trustees.service import Trustee
from orchestrator.trustees.stored_runs import StoredRuns, endorsement_text, post_genesis
from sharding.config import ModelConfig
from tests.integration.helpers import spec
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Trace

MODEL = ModelConfig(vocab_size=11, hidden_size=4, num_layers=4, num_heads=1, num_kv_heads=1, intermediate_size=4)


class AddOnly(MemoryFileSystem):
    """A bucket as guests see it with the policy of the guide: no deletions, and no overwriting outside of runs/."""

    protocol = "addonly"

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return super()._strip_protocol(path.removeprefix("addonly://"))

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **options: Any) -> None:
        if mode != "create" and self._strip_protocol(path).split("/")[2] != "runs":
            raise PermissionError("Access Denied")
        super().pipe_file(path, value, mode=mode, **options)

    def rm(self, *paths: Any, **options: Any) -> None:
        raise PermissionError("Access Denied")

    rm_file = _rm = rmdir = rm


class Training:
    """The runs of one training, with an owner and three trustees of which two are needed."""

    def __init__(self, folder: Path, url: str) -> None:
        self.folder, self.url, self.store = folder, url, Store.open(url)
        self.owner, *self.keys = (KeyFolder.load_or_create(f"{folder}/{one}") for one in ("owner", "ada", "bo", "cy"))
        self.policy = Policy(frozenset({self.owner.key.public}))
        self.signatures = StubCrypto(secrets := dict[str, bytes](), "")
        self._secrets, self._runs, self._peers = secrets, 0, dict[str, bytes]()
        self.said: list[str] = []

    def world(
        self, layout: list[int], *, share: float = 0.6, train: dict | None = None, **changes: Any
    ) -> RuntimeWorld:
        """Begin a run with new keys; it resumes if there is a checkpoint. `changes`: of its checkpoint settings."""
        number, self._runs, liars = self._runs, self._runs + 1, changes.pop("liars", 0)
        reserved = changes.pop("reserved", [])
        trustees, owner = [str(one.key.public) for one in self.keys], str(self.owner.key.public)
        settings = CheckpointConfig(self.url, 2, first_timeline=number, trustees=trustees, owner=owner, training="t")
        if number:
            found, _ = newest_good(self.store)
            place = {"resume_timeline": found.id.timeline, "resume_commit": found.id.commit}
            settings = replace(settings, resume=self.url, resume_manifest=found.digest, **place)
        run = spec(len(layout), min(layout), replace(settings, **changes), validate_every=0, **(train or {}))
        run = replace(run, run_id=f"run-{number}", model=MODEL, layout=replace(run.layout, max_model_share=share))
        run = replace(run, consensus=replace(run.consensus, liars=liars))
        run = replace(run, layout=replace(run.layout, reserved_stages=reserved))
        shared = {name: asdict(getattr(run, name)) for name in ("model", "layout", "checkpoint")}
        world = RuntimeWorld(number, layout, replace(run, config_hash=settings_hash(shared)), trace=Trace())
        self._secrets.update(world._secrets)
        self._peers = world._secrets
        authority = Owner.create(self.folder / run.run_id)
        members = tuple(Voter(home.peer, 0, home.name, home.spec.stage.index) for home in world.homes.values())
        signature = authority.sign(founding_text(run.run_id, members)).hex()
        genesis = Genesis(run.run_id, members, authority.ca_pem.decode(), signature, shared)
        post_genesis(self.store, genesis, self.owner.key.sign(endorsement_text(run.run_id, genesis.authority)))
        return world

    def trustee(self, number: int, **policy: Any) -> Trustee:
        """Return a trustee that has just started."""
        runs = StoredRuns(self.store, self.signatures)
        return Trustee(self.keys[number], runs, replace(self.policy, **policy), self.said.append)

    def serve(self, world: RuntimeWorld, *numbers: int, **policy: Any) -> None:
        """Let these trustees answer for as long as the world lasts."""
        trustees = [self.trustee(number, **policy) for number in numbers]

        def answer() -> None:
            self._secrets.update(self._peers)
            for trustee in trustees:
                assert trustee.answer_all(), self.said
            world.kernel.after(3.0, answer)

        answer()
