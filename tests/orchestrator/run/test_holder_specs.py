"""How the launcher starts the holders of an open run."""

from __future__ import annotations

from pathlib import Path

import pytest

from actors.interface.shard_needs import ShardNeeds
from actors.open_run.shard_hooks import is_holder
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.run.cluster.machines import Machine, spread
from orchestrator.run.participants.specs import initial_specs
from orchestrator.tickets.invitations import write_invitation
from orchestrator.tickets.site_tickets import checked_roster, site_specs

CLOSED = ["run_id=held", "model.vocab_size=256", "layout.stages=3", "layout.replicas=1", "layout.holders=2"]
OPEN = [*CLOSED, "layout.reserved_stages=[0,-1]"]


def test_holders_get_one_shard_on_the_cpu_and_a_closed_run_has_none() -> None:
    overrides = "local.overrides=[{who: holders, threads: 4}, {who: stage-1, device: cuda}]"
    specs = initial_specs(load(None, [*OPEN, "local.data_parallel=2", "ray.gpus_per_shard=1", overrides]))
    found = [(is_holder(spec), spec.needs.shards, spec.needs.gpus, spec.local.threads) for spec in specs]
    assert found == [(False, 2, 1, 1)] * 3 + [(True, 1, 0, 4)] * 2
    assert [spec.spare for spec in initial_specs(load(None, CLOSED))] == [False] * 3


def test_each_founding_site_knows_its_holder_from_the_invitation(tmp_path: Path) -> None:
    addresses = [f"127.0.0.1:{7000 + number}" for number in range(5)]
    with pytest.raises(ConfigError, match="The last 2 are the holders"):
        write_invitation(load(None, OPEN), tmp_path, addresses[:3])
    members = write_invitation(load(None, OPEN), tmp_path, addresses, ["a", "a", "b", "a", "b"])
    site = [*OPEN, f"mesh.invitation_dir={tmp_path}", f"mesh.participants=[{members[2].name},{members[4].name}]"]
    config = load(None, site)
    specs = site_specs(config)
    assert [(spec.stage.index, is_holder(spec)) for spec in specs] == [(2, False), (1, True)]
    with pytest.raises(ConfigError, match=r"layout\.holders=1"):
        checked_roster(load(None, [*site, "layout.holders=1"]))


def test_the_holders_of_a_stage_get_different_machines_while_those_have_room() -> None:
    needs = ShardNeeds(cpus=1)
    cluster = [Machine(name, cpus, 0, cpus, 0, name) for name, cpus in (("head", 0), ("large", 3), ("small", 2))]
    holders = [(stage, needs) for stage in (0, 0, 1, 1, 2)]
    assert spread(holders, cluster, [("small", needs)]) == ["large", "small", "large", "large", ""]
