"""What the launcher gives to participants that join a running run."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from actors.interface.fault_schedule import FaultKind
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.run.participants import launcher
from orchestrator.run.participants.launcher import _check_invited
from orchestrator.run.participants.report import ReportOpener
from orchestrator.run.participants.specs import participant_spec


def test_a_machine_without_the_invitation_is_reported() -> None:
    config = load(None, ["mesh.invitation_dir=/keys", "model.vocab_size=256", "layout.max_model_share=1.0"])
    specs = [participant_spec(config, name, 0, 0) for name in ("ann", "bob")]
    _check_invited(config, specs, [True, True])
    with pytest.raises(
        ConfigError, match=r"^mesh\.invitation_dir: there is no certificate in /keys for bob on the mach"
    ):
        _check_invited(config, specs, [True, False])


def test_a_newcomer_has_the_fault_schedule(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """It may lead the step of a fault, and it may be the one that reports all faults after the driver was killed."""
    monkeypatch.setattr(launcher, "create_participant", lambda spec: launcher.LaunchedParticipant(spec, None))
    monkeypatch.setattr(launcher, "reserved_nodes", lambda *_: contextlib.nullcontext(["node"]))
    config = load(None, ["run_id=a", "faults=[kill leader at step 5]", "layout.max_model_share=1.0"])
    report = ReportOpener(config, "simulate", str(tmp_path))
    spec = launcher.create_newcomer(config, report, 1).spec
    assert [fault.what for fault in spec.faults] == [FaultKind.KILL]
    assert spec.faults_folder == str(launcher.fault_folder(str(tmp_path)))
    assert len(spec.places) == config.layout.stages * config.layout.replicas and spec.sink is report
