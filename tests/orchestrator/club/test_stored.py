"""What a host stores opens again. `format_1/` is from a run of `scripts/bench club`, with another home folder.

`log_1/` has a guest's files of the log, after the club of release 4eb6c0e has changed its rule, accepted a file and
begun version 2. She has then asked to remove Bo.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from checkpoint import mailbox
from checkpoint.storage.store import Store
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.settings import check_unchanged
from orchestrator.club.formats.notice import store_notice, stored_notice
from orchestrator.club.log.club_log import open_requests
from orchestrator.club.log.head import later_head, stored_head
from orchestrator.club.log.messages import Inbox
from orchestrator.club.log.voter_file import VoterFile
from orchestrator.config.run_config import ConfigError
from orchestrator.tickets.people import checked_person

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


def test_the_first_format_of_the_log_opens_with_its_votes_and_its_open_request(tmp_path):
    shutil.copytree(STORED.with_name("log_1"), tmp_path, dirs_exist_ok=True)
    state = stored_head(tmp_path).state
    assert (state.entry, state.charter.admission, state.notice.version) == (5, "trustees", 2)
    assert [one.name for one in state.notice.in_training.sources][1:] == ["garden.jsonl"]
    store = Store.open(str(tmp_path))
    paths = mailbox.listed(store, mailbox.LOG)
    assert later_head(store, paths, None, [state.charter.authority]).state == state
    (request,) = open_requests(state, Inbox().messages(store, paths))
    assert request.intention.changes[0].name == "Bo"
    assert VoterFile(tmp_path).read(state.club).number == 6
