"""Changes of settings and budgets of scores in a club's log, and the commands that ask for them."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from types import SimpleNamespace

import pytest

from actors.club.agreed_file import Agreed
from actors.membership.view import Member
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.wanted_scores import WantedScores, head_holders
from orchestrator.club.log.changes import AllowScores, SetSettings
from orchestrator.club.log.rules import NotReadyError, fold
from orchestrator.club.log.state import ClubState
from orchestrator.club.people.governance import run_change_lines
from orchestrator.club.people.news import TOLD, News
from tests.orchestrator.club.test_governance import approve, order
from tests.orchestrator.club.test_log import club, signed
from tests.releases.clubs import PEOPLE, site_folder

RUN = 7


@pytest.fixture
def training(monkeypatch):
    head = {"model.vocab_size": 100, "model.hidden_size": 10}
    notice = SimpleNamespace(in_training=1, first_timeline=RUN, settings=head, labs=None, founders=())
    notice.data = SimpleNamespace(fingerprint="f" * 32)
    monkeypatch.setattr(ClubState, "notice", notice)
    return club()


def change(values, follows=0, run=RUN):
    return SetSettings(run, json.dumps(values), follows)


def agreed(state, asked):
    return fold(state, signed(state, asked, "Ada Bo"))


@pytest.mark.parametrize("asked", [change({"optimizer.lr": 0.1}), AllowScores(RUN, "Bo", "grant", 5)])
def test_it_takes_a_majority_of_the_trustees_with_or_without_the_host(training, asked):
    with pytest.raises(NotReadyError):
        fold(training, signed(training, asked, "owner Eve"))
    after = agreed(training, asked)
    assert (*after.settings, *after.scores) == (asked,)


@pytest.mark.parametrize(
    ("asked", "words"),
    [
        (change({"optimizer.lr": 0.1}, run=RUN - 1), "has ended"),
        (change({"model.num_layers": 2}), "no settings"),
        (change({"data.mix": []}), "only give other weights"),
        (change({"data.mix": [{"source": "/etc", "weight": 1.0, "fingerprint": "ab"}]}), "only give other weights"),
        (change({"checkpoint.skip_steps": 5}), "no settings"),
        (change({"checkpoint.resume_commit": 3, "checkpoint.skip_steps": -1}), "no settings"),
        (SetSettings(RUN, "[", 0), "no settings"),
        (change({"optimizer.lr": 0.1}, follows=1), "have not agreed"),
        (AllowScores(RUN, "Bo", "grant", 0), "out of range"),
    ],
)
def test_no_consent_makes_a_wrong_request_count(training, asked, words):
    after = agreed(training, asked)
    assert words in after.settled[-1].problem and not (after.settings or after.scores)


def test_an_old_request_cannot_undo_a_newer_change_of_the_same_setting(training):
    state = agreed(training, change({"optimizer.lr": 0.1}))
    assert "came first" in agreed(state, change({"optimizer.lr": 0.2})).settled[-1].problem
    assert len(agreed(state, change({"train.steps": 9})).settings) == 2
    assert len(agreed(state, change({"optimizer.lr": 0.2}, follows=1)).settings) == 2


def test_a_club_that_uses_neither_has_the_state_of_earlier_releases(training):
    assert not {"settings", "scores"} & json.loads(training.text).keys()


def test_trustees_are_warned_when_all_budgets_together_endanger_the_head(training):
    first = AllowScores(RUN, "Bo", "first", 60)
    state = agreed(training, first)
    assert "Warning" not in " ".join(run_change_lines(state, replace(first, tokens=100)))
    assert "Warning" in " ".join(run_change_lines(state, AllowScores(RUN, "Ada", "second", 60)))


def test_a_budget_counts_once_for_each_lab_that_holds_the_head_in_some_cut(training, tmp_path, monkeypatch):
    def cut(*labs):
        return SimpleNamespace(founders=[Member(lab, lab, stage, "") for stage, lab in enumerate(labs)])

    training.notice.founders = cut("a", "b", "c", "d").founders
    plan = SimpleNamespace(cuts=[cut("a", "b", "c"), cut("b", "c", "d"), cut("a", "c", "d")])
    monkeypatch.setattr(type(training), "labs", plan)
    assert head_holders(training.notice, plan) == 2
    assert "Warning: 120 scores" in " ".join(run_change_lines(training, AllowScores(RUN, "Bo", "first", 60)))
    config = SimpleNamespace(
        model=SimpleNamespace(vocab_size=100_000, hidden_size=4000), site=SimpleNamespace(folder=tmp_path)
    )
    assert WantedScores.of(config, RUN, 2).tokens == 20_000_000


def test_a_command_that_starts_again_tells_what_was_agreed_meanwhile_once(training, tmp_path):
    def told_by_a_new_command(state):
        lines = []
        News(lines.append).tell_agreements(tmp_path, state)
        return lines

    state = agreed(training, change({"train.steps": 9}))
    assert told_by_a_new_command(state) == [], "a newcomer needs no history"
    state = agreed(state, change({"optimizer.lr": 0.1}, follows=1))
    assert told_by_a_new_command(state) == ["The trustees have agreed. The run gets optimizer.lr=0.1."]
    assert told_by_a_new_command(state) == []
    (tmp_path / TOLD).write_text("[")
    assert told_by_a_new_command(state) == []


@pytest.mark.slow
@pytest.mark.connected
def test_people_agree_on_a_change_while_no_job_runs(under_way, capsys):
    order(under_way)
    under_way.at("Ada")
    assert "another tokenizer" in under_way.run(capsys, "set", "club", "data.mix=[{source: stdlib}]", code=2)
    mistake = re.search(r"code is (\S+)\.", under_way.run(capsys, "set", "club", "optimizer.lr=0.002"))[1]
    printed = under_way.run(capsys, "set", "club", "optimizer.lr=0.001")
    assert f"{mistake} is withdrawn" in printed and "It needs 1 more" in printed
    assert "Waiting for 1 more" in under_way.run(capsys, "set", "club")

    approve(under_way, capsys, "Bo", printed)
    run = ClubFolder.find("club").notice.first_timeline
    for name in PEOPLE:
        ((settings, _),) = Agreed.read(site_folder(under_way.at(name)), run).changes
        assert json.loads(settings) == {"optimizer.lr": 0.001}
    assert "Agreed, from the next step on" in under_way.run(capsys, "set", "club")


@pytest.mark.slow
@pytest.mark.connected
def test_people_who_type_the_same_line_unaware_of_each_other_make_one_request(under_way, capsys):
    def code_of(name, value):
        under_way.at(name)
        return re.search(r"code is (\S+)\.", under_way.run(capsys, "set", "club", f"optimizer.lr={value}"))[1]

    order(under_way)
    assert code_of("Ada", 0.002) == code_of("Bo", 0.002)
    order(under_way)
    assert "Agreed, from the next step on: optimizer.lr=0.002" in under_way.run(capsys, "set", "club")

    # Ada changes her mind twice, and Bo agrees to what she has typed last.
    code_of("Ada", 0.003)
    code_of("Ada", 0.004)
    code_of("Ada", 0.003)
    (waiting,) = re.findall(r"Waiting for .*", under_way.run(capsys, "set", "club"), flags=re.MULTILINE)
    assert "0.003" in waiting and "0.004" not in waiting
    order(under_way)
    under_way.at("Bo")
    assert "Enough trustees agree" in under_way.run(capsys, "set", "club", "optimizer.lr=0.003")
