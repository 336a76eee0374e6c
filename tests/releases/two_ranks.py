"""One of two ranks, which load the labs' snapshots with the layouts that have written them.

python -m tests.releases.two_ranks RANK WORLD_SIZE RENDEZVOUS HOME...
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from actors.interface.spec import ParticipantSpec
from actors.shards.shard import Shard
from actors.steps.shared.effects import LoadSnapshot
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.sections import Sections
from tests.releases.labs import STOPPED_AFTER, job_spec, log_in
from tests.sharding.support.ranks import end_rank


def restored_engine(
    spec: ParticipantSpec, commit: int, rank: int = 0, rendezvous: str = "", timeline: int = 0
) -> StageEngine:
    """Return an engine into which a shard has loaded a snapshot."""
    engine = StageEngine(EngineSpec(**Sections.taken_from(spec), stage=spec.stage, rank=rank, rendezvous=rendezvous))
    shard = Shard(spec, rank, engine)
    load = LoadSnapshot(timeline, commit)
    if shard.execute(load) is None:
        shard.finish(load)
    return engine


if __name__ == "__main__":
    rank, _, rendezvous, *homes = sys.argv[1:]
    hashes = {}
    for home in map(Path, homes):
        log_in(home, pytest.MonkeyPatch())
        hashes[home.name] = restored_engine(job_spec(home), STOPPED_AFTER, int(rank), rendezvous).parameter_hash()
    end_rank(hashes)
