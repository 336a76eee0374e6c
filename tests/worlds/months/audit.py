"""What the disks must hold after a training: a model that opens, and records that prove everybody's work."""

from __future__ import annotations

import shutil
from collections import Counter
from contextlib import closing
from functools import partial
from typing import Any
from unittest.mock import patch

from actors.club.decision_archive import publish
from actors.shards.storage.part_saver import load_checkpoint
from checkpoint.catalog import inspect
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.sealing.stored_keys import load_keys
from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.best import best_checkpoint
from orchestrator.artifacts.seals.doubts import newest_undoubted
from orchestrator.audit.shares import stored_runs
from orchestrator.audit.shares.division import shares_of
from orchestrator.audit.shares.lineage import lineage_of
from orchestrator.audit.verification import served_tokens
from orchestrator.club.folder.missed_records import MissedDecisions, SharedTallies
from orchestrator.config.shares import SharesConfig
from orchestrator.ledger.ledger_file import Ledger, LedgerFile
from orchestrator.ledger.proofs import proven_run
from orchestrator.telemetry.records.genesis import RunIdentity
from orchestrator.testing.home import Home
from orchestrator.trustees.stored_runs import StoredRuns
from tests.worlds.months.clients import records_folder
from tests.worlds.months.world import ModelLost, MonthsWorld
from tests.worlds.runtime.numpy_engine import NumpyEngine
from tests.worlds.trace import Trace


def audit(world: MonthsWorld) -> None:
    """Check the files of all surviving homes together, as members go on copying while they serve. Raises Violation."""
    url = str(world.folder / "together")
    # Where files differ, members keep those of the manifest that the run has named, and else those of the host.
    for home in sorted(reversed(world.survivors), key=lambda home: _has_named_manifest(world, home)):
        publish(home.folder, world.store(home))
        SharedTallies(records_folder(home), world.store(home), RunIdentity.of(world.genesis)).publish()
        shutil.copytree(home.spec.checkpoint.url, url, dirs_exist_ok=True)
    runs = StoredRuns(Store.open(url), world.signatures)
    try:
        _open_model(world, runs, url)
    except ValueError as error:
        raise ModelLost(world.seed, str(error), world.trace or Trace()) from error
    try:
        verify = world.signatures.verify
        with patch.object(proven_run, "is_signed", verify), patch.object(served_tokens, "is_signed", verify):
            _pay(world, runs)
    except ValueError as error:
        raise world.violation(str(error)) from error


def _has_named_manifest(world: MonthsWorld, home: Home) -> bool:
    """Whether a home has the newest manifest that the run has named. Without headers, two writers can make rivals."""
    if world.newest is None or not world.newest.manifests:
        return False
    timeline, commit, digest = world.newest.manifests[-1]
    found = inspect(world.store(home), CheckpointId(timeline, commit)).manifest
    return found is not None and found.digest == digest.hex()


def _open_model(world: MonthsWorld, runs: StoredRuns, url: str) -> None:
    """The newest proven checkpoint is of the last step. It and the best one have the weights that members held."""
    doubt = partial(runs.doubt, user=lambda: "")
    manifest, _ = newest_undoubted(runs.store, doubt, (), "")
    if manifest.id.commit != world.step or not (manifest.ends_early or world.step == world.story.steps):
        raise ValueError(f"the newest proven checkpoint is {manifest.id.folder}")
    best, lacking = best_checkpoint(runs.store, manifest, doubt, ())
    if lacking:
        raise ValueError(f"{lacking[0].id.folder}: {lacking[0].problems[0]}")
    for one in {manifest.id: manifest, best.id: best}.values():
        _open_checkpoint(world, runs, url, one)


def _open_checkpoint(world: MonthsWorld, runs: StoredRuns, url: str, manifest: Manifest) -> None:
    id = manifest.id
    stages = world.spec.layout.stages
    if world.copies(manifest) < world.spec.checkpoint.keepers - (len(world.homes) - len(world.survivors)):
        raise ValueError(f"too few homes keep {id.folder}")
    sealed = load_keys(runs.store, manifest)
    keys = sealed.combine({sealed.number_of(key.public): sealed.shares_of(key) for key in world.trustee_keys})
    for stage in range(stages):
        engine: Any = NumpyEngine(world.founders[0].spec.serving(stage), 0)
        place = url, id.timeline, id.commit
        load_checkpoint(engine, place, stage, stages, reads=True, named=manifest.digest, keys=keys)
        if engine.parameter_hash() != world.invariants.hash_of(stage, id.timeline, id.commit):
            raise ValueError(f"{id.folder} has other weights than stage {stage} has held")


def _pay(world: MonthsWorld, runs: StoredRuns) -> None:
    """The signatures prove each step, and everybody is paid for the tokens that it has trained and served."""
    folder = world.folder / "report"
    train = world.spec.train
    folder.mkdir()
    with closing(LedgerFile(folder)) as file:
        file.begin(runs.named(world.spec.run_id)[0].genesis)
    with closing(MissedDecisions(folder, runs.store)) as missed:
        missed.fetch(newest=True)
    ledger = Ledger(folder)
    proven = proven_run.follow(ledger.genesis, ledger)
    if proven.problem or proven.steps != world.step:
        raise ValueError(f"the records prove {proven.steps} of {world.step} steps. {proven.problem}")
    SharedTallies(folder, runs.store, RunIdentity.of(ledger.genesis)).fetch(again=False)
    found = stored_runs.StoredRuns()
    shares = shares_of(lineage_of(found, found.add(folder)).runs, SharesConfig(), lambda run, name, peer: name)
    worked = Counter[str]()
    for step in range(world.step):
        for name, counted in world.invariants.steps[step].counted.items():
            worked[name] += len(counted) * train.microbatch_size * train.seq_len
    if (paid := Counter({one.name: one.trained_tokens for one in shares if one.share})) != worked:
        raise ValueError(f"the members are paid for {dict(paid)} tokens, but have computed {dict(worked)}")
    least, most = world.clients.earned()
    if not least <= (paid := Counter({one.name: one.served_tokens for one in shares if one.serving})) <= most:
        raise ValueError(f"the members are paid for {dict(paid)} served tokens, not {dict(least)} to {dict(most)}")
