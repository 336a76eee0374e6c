"""An invitation is made once, and the names in one from elsewhere cannot lead out of its folder."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.tickets.invitations import write_invitation
from orchestrator.tickets.roster import ROSTER
from orchestrator.tickets.site_tickets import checked_roster

ADDRESSES = ["10.0.0.1:7000", "10.0.0.2:7000"]


def config(*settings: str) -> RunConfig:
    return load(None, ["layout.stages=2", "layout.replicas=1", "layout.max_model_share=1", "model.vocab_size=256",
                       *settings])  # fmt: skip


def test_an_invitation_to_another_run_is_not_replaced(tmp_path: Path) -> None:
    members = write_invitation(config("run_id=first"), tmp_path, ADDRESSES)
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    with pytest.raises(ConfigError, match="holds the invitation to another run"):
        write_invitation(config("run_id=second"), tmp_path, ADDRESSES)
    assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == before
    roster = checked_roster(config(f"mesh.invitation_dir={tmp_path}"))
    assert (roster.run_id, list(roster.members)) == ("first", members)
    moved = write_invitation(config("run_id=first"), tmp_path, ADDRESSES[::-1])
    assert [member.peer_id for member in moved] == [member.peer_id for member in members], "the keys stay"


@pytest.mark.parametrize(
    ("key", "value"),
    [("run_id", "../x"), ("run_id", 5), ("name", "../../x"), ("name", "/x"), ("name", "a.b"), ("name", None)],
)
def test_names_of_a_roster_are_checked(tmp_path: Path, key: str, value: object) -> None:
    write_invitation(config("run_id=x"), tmp_path, ADDRESSES)
    roster: dict[str, Any] = json.loads((tmp_path / ROSTER).read_text())
    (roster if key == "run_id" else roster["members"][0])[key] = value
    (tmp_path / ROSTER).write_text(json.dumps(roster))
    with pytest.raises(ConfigError, match="cannot be read as a roster"):
        checked_roster(config(f"mesh.invitation_dir={tmp_path}"))


def test_a_run_does_not_take_the_invitation_to_another(tmp_path: Path) -> None:
    write_invitation(config("run_id=x"), tmp_path, ADDRESSES)
    assert checked_roster(config("run_id=x", f"mesh.invitation_dir={tmp_path}")).run_id == "x"
    with pytest.raises(ConfigError, match=r"^run_id=y, but .* is the invitation to run x\. Leave run_id out"):
        checked_roster(config("run_id=y", f"mesh.invitation_dir={tmp_path}"))


def test_a_roster_that_is_nested_too_deeply_is_refused(tmp_path: Path) -> None:
    (tmp_path / ROSTER).write_text("[" * 200_000)
    with pytest.raises(ConfigError, match="cannot be read as a roster"):
        checked_roster(config(f"mesh.invitation_dir={tmp_path}"))


def test_two_participants_cannot_share_a_folder(tmp_path: Path) -> None:
    write_invitation(config("run_id=x"), tmp_path, ADDRESSES)
    roster = json.loads((tmp_path / ROSTER).read_text())
    roster["members"][0]["name"] = roster["members"][1]["name"]
    (tmp_path / ROSTER).write_text(json.dumps(roster))
    with pytest.raises(ConfigError, match="two participants have the same name"):
        checked_roster(config(f"mesh.invitation_dir={tmp_path}"))
