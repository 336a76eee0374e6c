"""What a host stores opens again. `format_1/` is from a run of `scripts/bench club`, with another home folder."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from orchestrator.config.run_config import ConfigError
from orchestrator.hosting.folder.host_record import Training, checked_person
from orchestrator.hosting.folder.settings import check_unchanged
from orchestrator.hosting.formats.notice import store_notice, stored_notice

STORED = Path(__file__).parent / "format_1"
AUTHORITY = (STORED / "authority.crt").read_bytes()


@pytest.fixture
def training(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    shutil.copytree(STORED, Training("club", "Olga").folder, dirs_exist_ok=True)
    return Training.find("")


def test_format_1_opens(training):
    notice = stored_notice(training.folder, AUTHORITY)
    assert sorted(one.name for one in notice.founders) == ["Ada", "Bo", "Olga"]
    assert (training.port, training.asked["train.steps"], notice.settings["model.lora_rank"]) == (7470, 100, 16)


@pytest.mark.parametrize("change", [lambda data: data[:-40], lambda data: data.replace(b'"Ada"', b'"Eve"')])
def test_a_changed_notice_is_refused(training, change):
    store_notice(training.folder, change((STORED / "notice.json").read_bytes()))
    with pytest.raises(ConfigError, match="copy theirs"):
        stored_notice(training.folder, AUTHORITY)


def test_a_changed_config_names_both_values(training):
    check_unchanged(training, training.asked)
    with pytest.raises(ConfigError, match="steps=100, and now the config has 7"):
        check_unchanged(training, training.asked | {"train.steps": 7})


def test_the_names_of_tickets_outlive_the_process_and_are_not_used_again(training):
    training.revoke(training.invite("Ada"))
    again = Training.find("club")
    assert [again.invite(name) for name in ("Ada", "olga")] == again.invited() == ["Ada-2", "olga-2"]


@pytest.mark.parametrize("name", ["", "../x", "Ada Lovelace", "Owner", "a" * 25])
def test_a_name_that_cannot_name_a_folder_is_refused(name):
    with pytest.raises(ConfigError, match="--name"):
        checked_person(name)
