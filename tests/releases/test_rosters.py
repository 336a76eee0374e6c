"""The roster of every release is read as today's, once its signature has been verified."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.tickets.migrations.rosters import BEFORE_0_12, OF_0_12
from orchestrator.tickets.roster import ROSTER, read_roster
from orchestrator.tickets.site_tickets import site_genesis, site_specs
from tests.releases.conftest import RELEASES, UP_TO_0_12, only

INVITATION = Path("invitation")
SIGNED = [name for name in RELEASES if name != "0275dc1"]


@only(*(name for name in SIGNED if name in UP_TO_0_12))
def test_an_earlier_roster_says_what_it_has_said(release):
    stored = json.loads((INVITATION / ROSTER).read_text())
    roster = read_roster(INVITATION, verify=True)
    assert roster.is_signed_by((INVITATION / "owner/ca.pem").read_bytes())
    for member in roster.members:
        ticket = roster.ticket_of(member.name)
        assert vars(ticket.data) == stored["data"]
        assert ticket.settings.get("train.steps") == stored.get("sizes", {}).get("steps")
    assert roster.version == (OF_0_12 if release.name == "ef80db7c" else BEFORE_0_12)


@only(*SIGNED, "roster_2", "roster_3")
def test_a_stored_roster_with_exchanged_stages_is_refused(release):
    stored = json.loads((INVITATION / ROSTER).read_text())
    for member in stored["members"]:
        member["stage"] = 1 - member["stage"]
    (INVITATION / ROSTER).write_text(json.dumps(stored))
    with pytest.raises(ConfigError, match="has not signed"):
        read_roster(INVITATION, verify=True)


@only("ef80db7c")
def test_the_model_and_the_separator_of_an_earlier_roster_become_settings(release):
    stored = json.loads((INVITATION / ROSTER).read_text())
    (INVITATION / ROSTER).write_text(json.dumps(stored | {"separator_id": 7, "model": {"model.hidden_size": 48}}))
    roster = read_roster(INVITATION, verify=True)
    settings = roster.ticket_of(roster.members[0].name).settings
    assert (settings["model.separator_id"], settings["model.hidden_size"]) == (7, 48)


@only("roster_2", "roster_3")
def test_a_site_without_the_corpus_starts_from_a_roster_with_a_version(release):
    site = ["mesh.invitation_dir=invitation", "mesh.participants=[calm-kestrel]", "data.source=none"]
    config = resolve_config(load("run.yaml", [*site, "train.seq_len=auto", f"checkpoint.url={release}/store"]))
    config = resolve_checkpoint(config)
    (spec,) = site_specs(config)
    assert (spec.run_id, spec.name, spec.stage.index, spec.train.seq_len) == ("fixture", "calm-kestrel", 1, 512)
    assert config.checkpoint.trustees == [read_roster(INVITATION, verify=True).sealed.keys["owner"]]
    site_genesis(config).check((INVITATION / "rapid-goose/ca.pem").read_text())
