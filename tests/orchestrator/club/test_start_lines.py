"""What the members of a club are told, also after a newcomer has replaced one of them."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from checkpoint.config import CheckpointConfig
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.settings import DEFAULTS
from orchestrator.club.folder.start import RESTART_S, start_lines
from orchestrator.club.formats.notice import Application, stored_notice
from orchestrator.club.life.events import Wait
from orchestrator.club.versions.starts import Gathering
from orchestrator.config.validation import validated
from orchestrator.planning.offers import Offer
from orchestrator.telemetry.report_folders import folder_of_run

STORED = Path(__file__).parent / "format_1"
NOTICE = stored_notice(STORED, (STORED / "authority.crt").read_bytes())
MODEL = {**DEFAULTS, "model.num_layers": 12, "model.vocab_size": 256}


def told(name, notice=NOTICE):
    sealed = CheckpointConfig(trustees=["owner.k", "Ada.k", "Bo.k"], owner="owner.k", keepers=2)
    return " ".join(start_lines(replace(validated(MODEL | {"layout.stages": 3}), checkpoint=sealed), notice, name))


def test_only_a_newcomer_is_told_that_she_is_no_trustee():
    assert [name for name in ("Olga", "Ada", "Cy") if "is no trustee" in told(name)] == ["Cy"]


def test_no_lost_disk_is_promised_to_be_harmless_once_a_trustee_is_gone():
    assert "While all of them have their keys, it survives the loss of any one disk" in told("Ada")
    assert "lost for good" not in told("Ada")
    members = tuple(replace(one, name=one.name.replace("Bo", "Cy")) for one in NOTICE.founders)
    serving = replace(NOTICE, founders=members, settings={"serve.only": True})
    assert "If the key of Bo is lost for good, replace it now" in told("Ada", serving)


def test_a_host_who_is_alone_hears_how_many_people_she_expects():
    present = {"o": Application("", "owner.k", Offer("Olga", "Olga", "cpu", 16 << 30, 1e9, 20))}
    lack = Gathering(Training("club", "Olga"), 1, validated(MODEL)).start_training(present, 3)
    assert lack.sentence.startswith("1 of the 3 expected people has come.")


def test_a_guest_finds_her_report_by_the_name_of_the_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder in map(Path, ("outputs/joined/Ada/club", "outputs/club")):
        folder.mkdir(parents=True)
        assert folder_of_run("club") == folder


def test_only_the_first_version_has_founders():
    second = replace(NOTICE.versions[0], number=2)
    assert "Founders: " in told("Ada", replace(NOTICE, settings={}, versions=NOTICE.versions[:1]))
    assert "Members: " in told("Ada", replace(NOTICE, settings={}, versions=(NOTICE.versions[0], second)))


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_guest_whose_command_starts_again_misses_nobody_at_first(finished, monkeypatch, is_restarted):
    now = [0.0]
    monkeypatch.setattr(type(finished.system), "is_restarted", is_restarted)
    finished.system.clock = SimpleNamespace(monotonic=lambda: now[0])
    guest = finished.guest("Ada")
    guest.waiting.sleep = lambda seconds: None
    guest._execute(Wait("Still to come: Bo"))
    assert ("Still to come" in finished.said(), "starting its next run" in finished.said()) == (
        not is_restarted,
        is_restarted,
    )
    now[0] += RESTART_S
    guest._execute(Wait("Still to come: Bo"))
    assert finished.said().count("Still to come") == 1
