"""Sites as groups in an invitation, and what a resume learns from the store."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity
from checkpoint.format.holdings import Holding
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.storage.holding_marks import HOLDINGS, marks_of, write_marks
from checkpoint.storage.store import Store
from orchestrator.config.run_config import ConfigError
from orchestrator.run.participants import site_shares
from orchestrator.run.participants.site_shares import held_before
from orchestrator.tickets.invitations import write_invitation
from orchestrator.tickets.site_groups import invitation_notes
from orchestrator.tickets.site_tickets import site_specs
from tests.orchestrator.tickets.test_invitations import HOMES, config

ONE_HOST = ["203.0.113.5:7000", "203.0.113.5:7001"]


@pytest.mark.parametrize(
    ("addresses", "sites", "setting", "groups"),
    [
        (HOMES, (), True, 2),
        (ONE_HOST, (), True, 1),
        (ONE_HOST, (), False, 2),
        (ONE_HOST, "ab", True, 2),
        (HOMES, "aa", True, 1),
    ],
)
def test_a_host_is_a_site_unless_the_owner_says_otherwise(addresses, sites, setting, groups, tmp_path: Path) -> None:
    run = config(f"layout.group_sites={setting}")
    members = write_invitation(run, tmp_path, addresses, list(sites))
    cryptos = [RunCrypto(Identity.load_or_create(tmp_path / one.name), "r") for one in members]
    assert len({one.group(one.credential) or id(one) for one in cryptos}) == groups
    assert ["has all stages" in note for note in invitation_notes(run, members, list(sites))] == [True] * (groups == 1)
    (spec, _) = site_specs(config(f"mesh.invitation_dir={tmp_path}"))
    assert spec.founders == tuple((one.peer_id, one.stage) for one in members)


@pytest.mark.parametrize(("sites", "says"), [(["a"], "once for each"), (["a", "B.c"], "cannot name a site")])
def test_unusable_sites_are_refused_before_a_key_is_made(sites: list[str], says: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=says):
        write_invitation(config(), tmp_path / "bundle", HOMES, sites)
    assert not (tmp_path / "bundle").exists()


def resuming(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, saved: list[Holding], later: list[Holding]):
    manifest = Manifest(CheckpointId(0, 1), "r", 0, (), "", protocol={HOLDINGS: marks_of(saved)})
    monkeypatch.setattr(site_shares, "newest_good", lambda store: (manifest, []))
    write_marks(Store.open(str(tmp_path / "store")), [*marks_of(later), "junk", "k..0-99999x"])
    return config(f"checkpoint.resume={tmp_path / 'store'}")


def test_a_resume_knows_assignments_after_its_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    saved = [Holding.of("k", "t", [0, 1]), Holding.of("f1", "site-cluster", [0]), Holding.of("f2", "site-cluster", [1])]
    run = resuming(tmp_path, monkeypatch, saved, [Holding.of("k", "t", [2]), Holding("big", "", ((0, 99999),))])
    everything = Holding.of("big", "", range(run.model.num_layers + 2))
    assert held_before(run) == (everything, Holding.of("k", "t", range(3)), Holding.of("site-cluster", "", [0, 1]))
    monkeypatch.setattr(site_shares, "MAX_REMEMBERED", 2)
    told = []
    assert held_before(run, told.append) == (everything, Holding.of("site-cluster", "", [0, 1]))
    assert [event.forgotten for event in told] == [1]
    assert held_before(replace(run, checkpoint=replace(run.checkpoint, resume=""))) == ()


def test_inviting_again_gives_keys_the_stages_that_they_know(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = write_invitation(config(), tmp_path / "bundle", HOMES)
    head = config().model.num_layers + 1
    run = resuming(
        tmp_path, monkeypatch, [Holding.of(first.peer_id, "", [head]), Holding.of(second.peer_id, "", [0])], []
    )
    again = write_invitation(run, tmp_path / "bundle", HOMES)
    assert [(one.peer_id, one.stage) for one in again] == [(first.peer_id, 1), (second.peer_id, 0)]


def test_a_store_without_a_checkpoint_has_given_nothing_away(tmp_path: Path) -> None:
    assert held_before(config(f"checkpoint.resume={tmp_path / 'new'}", f"checkpoint.url={tmp_path / 'new'}")) == ()
