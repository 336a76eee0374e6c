"""All that the open run of release 1b89c488 has stored opens, and the run can go on from it."""

from __future__ import annotations

import hashlib
import json
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from pydantic import TypeAdapter

from actors.messaging.gossip_driver import read_saved
from actors.participant.decision_history import DecisionHistory
from actors.participant.storage.state_dir import owner_folder
from actors.transport.security.identity import Identity, Owner
from orchestrator.cli.main import main
from orchestrator.config.paths import with_absolute_paths
from orchestrator.ledger.ledger_file import read_ledger
from orchestrator.open_run.admission.client import DoorClient
from orchestrator.open_run.admission.files import OwnerFiles
from orchestrator.open_run.admission.line import PublicLine
from orchestrator.open_run.contributor.account import own_account
from orchestrator.open_run.public_page.folder import PageFolder
from orchestrator.open_run.public_page.summary import Summary
from orchestrator.open_run.public_page.writer import PageWriter
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.participants.specs import initial_specs
from orchestrator.run.preparation.continued_config import load_for
from orchestrator.run.preparation.resolve import resolve_config
from sharding.plan.steering import History
from tests.orchestrator.open_run.admission.test_service import opened, status_of
from tests.orchestrator.open_run.public_page.open_run import OpenRun
from tests.ports import free_ports
from tests.releases.clubs import state_home
from tests.releases.conftest import FOLDER

RELEASE = FOLDER / "1b89c488"
WEIGHTS = "a2d38e3531b741f91d232fc31aa3c11637beb69d035ac9433b836000e606a0c0"
"""SHA-256 of the model.safetensors that the release exports."""


@pytest.fixture(autouse=True)
def lab(tmp_path, monkeypatch):
    subprocess.run(["tar", "--no-same-owner", "-xJf", RELEASE / "open-run.tar.xz", "-C", tmp_path], check=True)
    monkeypatch.chdir(tmp_path / "lab")
    monkeypatch.setenv("XDG_STATE_HOME", str(state_home(Path.cwd())))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return Path.cwd()


def configured(*settings):
    return resolve_config(with_absolute_paths(load_for("simulate", "open.yaml", settings)))


def verified_tokens(capsys):
    line = OwnerFiles(owner_folder("open")).open_line().encode()
    assert main(["verify", "page", "--all", "--json", "--line", line]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["owner_checked"]
    assert not found["missing_steps"]
    return {row["name"]: row["tokens"] for row in found["rows"]}


def test_the_page_is_verified_and_a_resume_continues_it(lab, tmp_path, capsys):
    assert verified_tokens(capsys) == {"Eva": 4128, "Finn": 3776, "founders": 26656}
    stored = TypeAdapter(Summary).validate_json((lab / "page" / "run.json").read_bytes())
    owner = Owner.load(owner_folder("open"))
    PageWriter(PageFolder("page"), lab / "outputs" / "open", "open", owner).publish(stored)
    stopped = replace(stored, tokens_per_s=None, remaining_s=None)  # the release kept these after the end
    assert TypeAdapter(Summary).validate_json((lab / "page" / "run.json").read_bytes()) == stopped
    resumed = OpenRun(tmp_path / "resumed")
    resumed.owner = owner
    resumed.start(1, resumed=(0, 90))
    resumed.train(1)
    resumed.close()
    resumed.writer(PageFolder("page")).publish(stored)
    assert verified_tokens(capsys) == {"Eva": 4128, "Finn": 3776, "Ada": 200, "Ben": 100, "founders": 27156}


def test_the_report_is_verified_and_a_contributor_has_the_same_decisions(lab, capsys):
    assert main(["verify", "outputs/open", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["steps"] == 90
    genesis, proven = read_ledger(lab / "outputs" / "open")
    last = proven[-1].decision
    assert (last.level, len(last.convicted), len(last.changes)) == (12, 1, 2)
    (eva,) = state_home(lab.with_name("Eva")).glob("tessera/joined/open/door_Eva-*/door_Eva-*")
    history = list(DecisionHistory(eva, genesis.config_hash, print).since(15))
    assert len(history) > 15
    assert all(kept.decision == proven[kept.decision.slot - 1].decision for kept in history)
    assert len(read_saved(eva).revoked) == 3


def test_the_door_keeps_its_bans_its_names_and_its_closed_line(lab, monkeypatch):
    door = f"127.0.0.1:{free_ports(1)[0]}"
    owner = Owner.load(owner_folder("open"))

    def ask(person, name, line_number=2):
        monkeypatch.setenv("XDG_STATE_HOME", str(state_home(lab.with_name(person))))
        line = PublicLine.signed(owner, "open", line_number, (door,))
        account = own_account(name).identity
        machine = Identity.load_or_create(account.folder / "machines" / line.owner[:16])
        return DoorClient(line, name, account, machine).ask("ticket")

    with opened(configured(f"public.listen={door}")) as service:
        assert len(service.look(replace(status_of(), run_id="open"))) == 2
        assert ask("Eva", "Eva", line_number=1).ticket
        assert "has banned" in ask("Finn", "Renamed").refusal
        assert "wrong work" in ask("Cheat", "Renamed").refusal
        assert "somebody else is called Eva" in ask("Gus", "Eva").refusal
        assert "closed this line" in ask("Gus", "Gus", line_number=1).refusal


@pytest.mark.parametrize(("shards", "part"), [("web", slice(14_000)), ("code", slice(14_000, None))])
def test_the_shards_give_the_samples_of_their_text(lab, shards, part):
    (lab / "text.txt").write_text((RELEASE / "corpus.txt").read_text()[part])
    stored, fresh = (initial_specs(configured(f"data.source={name}"))[0].tokens() for name in (shards, "text.txt"))
    for step in range(80):  # more than an epoch
        assert all((stored.microbatch(step, index) == fresh.microbatch(step, index)).all() for index in range(6))


def test_a_resume_keeps_what_was_steered():
    assert main(["checkpoints", "store", "--verify"]) == 0
    checkpoint = resolve_checkpoint(configured(), print).checkpoint
    assert (checkpoint.resume_commit, checkpoint.first_timeline, checkpoint.first_sample) == (90, 1, 540)
    history = History.from_text(checkpoint.resumed_changes)
    steered = {"optimizer.decay_start": 80, "optimizer.lr": 0.002, "optimizer.schedule": "wsd", "train.steps": 580}
    assert history.values == steered
    ((first_sample, mix),) = history.mixes
    assert (first_sample, [source["weight"] for source in mix]) == (456, [3, 1])


@pytest.mark.slow
def test_the_sealed_checkpoint_gives_the_same_weights(lab):
    assert main(["export", "store", "model"]) == 0
    assert hashlib.sha256((lab / "model" / "model.safetensors").read_bytes()).hexdigest() == WEIGHTS
