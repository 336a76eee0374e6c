"""The open run of release 54b2d36e opens: flowing rounds, holders, a subspace, and a contributor's state directory."""

from __future__ import annotations

import hashlib
import json
import subprocess
from pathlib import Path

import pytest

import tessera
from actors.participant.decision_history import DecisionHistory
from actors.participant.storage.state_dir import owner_folder
from actors.run_events.resuming import SettingChanged
from checkpoint.states.state_file import open_state
from orchestrator.cli.main import main
from orchestrator.ledger.ledger_file import read_ledger
from orchestrator.open_run.admission.files import OwnerFiles
from orchestrator.open_run.contributor.display import Standing
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.tickets.joining.last_join import last_join
from sharding.codecs.narrow_boundaries import model_boundaries
from sharding.model.sampling import GREEDY
from tests.releases.clubs import state_home
from tests.releases.conftest import FOLDER
from tests.releases.test_open_run import configured, verified_tokens

WEIGHTS = "12bb8c2771b04d82feb57c2c01f43d50ea6b4615fa165ac7fc8556f349885794"
"""SHA-256 of the model.safetensors that the release exports."""


def unpack_run(to):
    subprocess.run(["tar", "--no-same-owner", "-xJf", FOLDER / "54b2d36e" / "open-run.tar.xz", "-C", to], check=True)
    return {name: to / name for name in ("lab", "Eva")}


@pytest.fixture(autouse=True)
def homes(tmp_path, monkeypatch):
    homes = unpack_run(tmp_path)
    monkeypatch.chdir(homes["lab"])
    monkeypatch.setenv("XDG_STATE_HOME", str(state_home(homes["lab"])))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return homes


def test_the_page_and_the_report_are_verified(capsys):
    assert verified_tokens(capsys) == {"Eva": 2464, "founders": 20576}
    assert main(["verify", "outputs/open", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["steps"] == 60
    last = [proven.decision for proven in read_ledger(Path("outputs/open"))[1] if proven.decision.record][-1]
    assert (last.level, len(last.spares)) == (13, 2)
    assert last.record.local_steps.trace is not None


def test_the_contributor_keeps_her_line_her_credit_her_decisions_and_her_snapshot(homes, monkeypatch):
    line = OwnerFiles(owner_folder("open")).open_line().encode()
    genesis, proven = read_ledger(Path("outputs/open"))
    monkeypatch.setenv("XDG_STATE_HOME", str(state_home(homes["Eva"])))
    assert line in last_join("open")
    (machine,) = state_home(homes["Eva"]).glob("tessera/joined/open/Eva/door_Eva-*")
    assert Standing.read(machine.parent).credit == 463
    history = list(DecisionHistory(machine, genesis.config_hash, print).since(12))
    assert history and all(kept.decision == proven[kept.decision.slot - 1].decision for kept in history)
    (snapshot,) = machine.glob("states/*.state")
    assert any("embed" in name for name in open_state(snapshot).names())


def test_it_resumes_without_a_changed_setting():
    assert main(["checkpoints", "store", "--verify"]) == 0
    events = []
    config = resolve_checkpoint(configured(), events.append)
    assert (config.checkpoint.resume_commit, config.checkpoint.first_sample) == (60, 360)
    assert not [event for event in events if isinstance(event, SettingChanged)]


def test_its_config_gets_one_sentence_and_boundaries_that_keep_the_model(capsys):
    config = configured()
    assert capsys.readouterr().err == (
        "tessera: warning: Remove model.subspace, which is ignored: every model learns in all channels, so write "
        "codec.ratio=6, with which this run sends them all.\n"
    )
    assert config.codec.ratio == 6 and not model_boundaries(config.model, config.codec, config.layout)


def test_a_report_that_hides_the_subspace_is_refused(capsys):
    file = Path("outputs/open/report.json")
    report = json.loads(file.read_text())
    report["config"]["model"]["subspace"] = 0
    file.write_text(json.dumps(report))
    assert main(["verify", "outputs/open"]) == 1
    assert "model.subspace is 0 in the report" in capsys.readouterr().out


@pytest.mark.slow
def test_the_checkpoint_is_a_plain_model_that_writes():
    model = tessera.load_model("store")
    assert not model.kept
    assert "".join(model.stream("The", max_tokens=8, sampling=GREEDY))


@pytest.mark.slow
def test_it_goes_on_learning_from_its_last_loss():
    stored = [step["loss"] for step in json.loads(Path("outputs/open/report.json").read_text())["steps"]]
    with pytest.warns(UserWarning, match="Remove model.subspace"):
        result = tessera.testing.simulate("open.yaml", {"train.steps": 64, "optimizer.schedule": "constant"})
    assert [step.number for step in result.steps] == [61, 62, 63, 64]
    assert max(result.losses) < max(stored[-8:]) + 0.1 < stored[0]


@pytest.mark.slow
def test_the_sealed_checkpoint_gives_the_same_weights():
    assert main(["export", "store", "model"]) == 0
    assert hashlib.sha256(Path("model/model.safetensors").read_bytes()).hexdigest() == WEIGHTS
