"""How a run ends, from the driver's side: exit code, report and cleanup. Ray and the participants are replaced."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import io
import json
import os
import signal
import sys
import threading
import types
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import ray.exceptions
from rich.live import _RefreshThread

from actors.participant.storage.state_dir import owner_folder
from actors.run_events.base import RunEvent
from actors.run_events.checkpoints import CheckpointCompleted, CheckpointNotWritten
from checkpoint.format.names import CheckpointId
from checkpoint.storage.retry import RetryPolicy
from checkpoint.storage.store import Store
from orchestrator.club import driver_features
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run import driver, site_ending, starting
from orchestrator.run.cluster.address import ClusterUnreachableError
from orchestrator.run.ending.errors import RunFailedError, StopRequestedError, TerminatedError
from orchestrator.run.features import choice
from orchestrator.run.participants import launcher
from orchestrator.run.participants.launcher import check_unused
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.sinks import recorder
from orchestrator.telemetry.telemetry import Telemetry
from tests.checkpoint.support.small_checkpoint import save

PORT_TAKEN = ray.exceptions.RayTaskError(
    "listen",
    "Traceback (most recent call last):\n",
    OSError("port 7000 is taken"),
    "ray::MeshActor.listen",
    7,
    "10.0.0.1",
).as_instanceof_cause()


class Participant:
    """Counts how it is ended."""

    def __init__(self) -> None:
        self.ended = self.killed = self.cleaned = 0
        self.stops: list[str] = []
        self.spec = types.SimpleNamespace(name="amber-bear", folder="")
        self.actor = types.SimpleNamespace(
            end=types.SimpleNamespace(remote=self._end),
            remove_files=types.SimpleNamespace(remote=self._remove_files),
            stop=types.SimpleNamespace(remote=self._stop),
            leave=types.SimpleNamespace(remote=lambda reason: self.stops.append("leave")),
            interrupt=types.SimpleNamespace(remote=lambda reason: self.stops.append("interrupt")),
        )

    def _stop(self, reason: str, save: bool = True, failed: bool = False) -> None:
        assert not self.killed
        self.stops.append("save" if save else "failed" if failed else "at once")

    def _end(self) -> None:
        self.ended += 1

    def _remove_files(self) -> None:
        self.cleaned += 1

    def kill(self) -> None:
        self.killed += 1


class Scene:
    """A driver whose participants end as a function says."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder, self.participants, self.launched = folder, list[Participant](), list[RunConfig]()
        self.results: list[Callable[[], str]] = []
        """What the monitor of each attempt does."""
        self.has_stopped: Callable[[], object] = lambda: True
        """What it does when it is asked whether a stop is complete."""
        self.console = PlainConsole(quiet=True)
        monkeypatch.setenv("XDG_STATE_HOME", str(folder / "state"))
        monkeypatch.setattr(driver, "ray", types.SimpleNamespace(
            exceptions=ray.exceptions, is_initialized=lambda: True, shutdown=lambda: None,
            get=lambda calls, timeout: calls,
            wait=lambda calls, **_: (calls, []),
            get_runtime_context=lambda: types.SimpleNamespace(gcs_address="127.0.0.1:1"),
        ))  # fmt: skip
        monkeypatch.setattr(site_ending, "ray", driver.ray)
        monkeypatch.setattr(launcher, "ray", driver.ray)
        monkeypatch.setattr(driver, "is_supervised", lambda *_, **__: False)
        monkeypatch.setattr(driver, "connect_driver", lambda *_, **__: None)
        monkeypatch.setattr(starting, "collect_before_start", lambda *_: None)
        monkeypatch.setattr("orchestrator.tickets.site_tickets.check_site_keeps_model", lambda config: None)
        monkeypatch.setattr(choice, "may_keep_on_nodes", lambda config: False)
        monkeypatch.setattr(driver, "share_cluster", lambda config, *_, **__: config)
        monkeypatch.setattr(driver, "launch", self._launch)
        monkeypatch.setattr(driver, "check_unused", lambda config: None)
        monkeypatch.setattr(starting, "resolve_config", lambda config, *_: config)
        monkeypatch.setattr(driver, "RunMonitor", self._monitor)

    def _monitor(self, *_: object, **options: object) -> object:
        result = self.results.pop(0)

        def wait_for_end() -> str:
            outcome = result()
            config = self.launched[-1]
            if outcome == "finished" and config.checkpoint.is_own_folder:  # as its participants would
                last = CheckpointId(config.checkpoint.first_timeline, config.total_steps)
                save(Store.open(config.checkpoint.url), last, run=config.run_id)
            return outcome

        return types.SimpleNamespace(wait_for_end=wait_for_end, has_ended=self.has_stopped, all_have_left=False)

    def _launch(self, config: RunConfig, report: object, show_phase: object, started: list[Any], *_, **__) -> None:
        self.launched.append(config)
        self.participants.append(Participant())
        started.append(self.participants[-1])

    def start(self, *settings: str, local: bool = False) -> int:
        """Return the exit code."""
        config = load(None, [f"telemetry.output={self.folder}", "run_id=x", "telemetry.wandb=disabled",
                             "telemetry.ray_metrics=false", "model.vocab_size=256", *settings])  # fmt: skip
        return starting.run(config, "tessera simulate", local=local, console=self.console)

    def run(self, *settings: str, local: bool = False) -> tuple[int, dict[str, Any]]:
        """Return the exit code and the totals of the report."""
        code = self.start(*settings, local=local)
        totals: dict[str, Any] = json.loads((self.folder / "x" / "report.json").read_text())["totals"]
        assert all(participant.killed for participant in self.participants), "no participant is left behind"
        assert not list((self.folder / "state").rglob("*.json")), "the note of the run is deleted"
        return code, totals


@pytest.fixture
def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Scene:
    return Scene(tmp_path, monkeypatch)


def raises(error: BaseException) -> Callable[[], str]:
    def result(*_: object, **__: object) -> str:
        raise error

    return result


@pytest.mark.slow
@pytest.mark.parametrize(
    ("result", "code", "outcome", "failure"),
    [
        (lambda: "finished", 0, "finished", ""),
        (lambda: "stopped", 130, "stopped", "stopped by a user"),
        (raises(RunFailedError("stage 1 is lost")), 1, "failed", "stage 1 is lost"),
        (raises(RunFailedError("no room in [/bold]")), 1, "failed", "no room in [/bold]"),
        (raises(PORT_TAKEN), 1, "failed", "A participant failed: OSError: port 7000 is taken"),
        (raises(ray.exceptions.RayError("no\nmemory")), 1, "failed", "Ray failed: RayError: no"),
        (raises(KeyboardInterrupt()), 130, "stopped", "the driver was interrupted"),
        (raises(TerminatedError()), 130, "stopped", "the driver was interrupted"),
    ],
    ids=["finished", "stopped", "failed", "brackets", "participant", "Ray", "Ctrl+C", "SIGTERM"],
)
def test_exit_code_and_report_show_how_the_run_ended(
    scene: Scene, result: Callable[[], str], code: int, outcome: str, failure: str
) -> None:
    scene.results = [result]
    found, totals = scene.run()
    assert (found, totals["outcome"], totals["failure"]) == (code, outcome, failure.replace("/tmp/", ".../"))
    assert scene.participants[0].ended == (outcome != "stopped"), "a stopped run ends without delay"
    assert scene.participants[0].cleaned == (outcome == "stopped")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "settings", "stops"),
    [
        (KeyboardInterrupt(), [], ["save", "at once"]),
        (TerminatedError(), [], ["save", "at once"]),
        (RunFailedError("stage 1 is lost"), [], ["failed"]),
        (RunFailedError("its disk is full"), ["mesh.invitation_dir=/invitation"], []),
    ],
    ids=["Ctrl+C", "SIGTERM", "failure", "failure of one site"],
)
def test_members_at_other_sites_hear_of_the_end_before_the_participants_are_killed(
    scene: Scene, error: BaseException, settings: list[str], stops: list[str]
) -> None:
    scene.results = [raises(error)]
    scene.start(*settings)
    assert scene.participants[0].stops == stops


INVITED = ["mesh.invitation_dir=/invitation", "layout.stages=2", "layout.replicas=1", "layout.max_model_share=1"]
ONE_OF_TWO = [*INVITED, "mesh.participants=[amber-bear]"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "settings", "stops"),
    [
        (TerminatedError(), ONE_OF_TWO, ["interrupt"]),
        (KeyboardInterrupt(), ONE_OF_TWO, ["interrupt"]),
        (StopRequestedError(), ONE_OF_TWO, ["save", "at once"]),
        (TerminatedError(), [*ONE_OF_TWO, "train.on_stage_lost=stop"], ["save", "at once"]),
        (TerminatedError(), INVITED, ["save", "at once"]),
        (TerminatedError(), [*INVITED, "mesh.participants=[amber-bear,ivory-wolf]"], ["save", "at once"]),
    ],
    ids=["SIGTERM", "SIGINT", "a program's request", "a run that never waits", "the only site", "one that names all"],
)
def test_a_signal_takes_one_of_several_sites_away_and_ends_a_run_of_one(scene, error, settings, stops):
    scene.results = [raises(error)]
    code, totals = scene.run(*settings)
    assert (code, scene.participants[0].stops) == (130, stops)
    assert ("only at this site" in totals["failure"]) == (stops == ["interrupt"])


def test_a_signal_during_the_launch_of_one_site_does_not_end_the_run(scene, monkeypatch):
    def terminate_launch(*arguments, **options):
        scene._launch(*arguments)
        raise TerminatedError

    monkeypatch.setattr(driver, "launch", terminate_launch)
    assert scene.start(*ONE_OF_TWO) == 130 and not scene.participants[0].stops


def test_a_second_ctrl_c_skips_the_last_checkpoint_and_says_what_is_lost(scene: Scene) -> None:
    screen = io.StringIO()
    scene.results, scene.has_stopped = [raises(KeyboardInterrupt())], raises(KeyboardInterrupt())
    scene.console = PlainConsole(file=screen)
    assert scene.run()[0] == 130
    assert "Ctrl+C skips it.\nThe last checkpoint is skipped.\n" in screen.getvalue()
    assert screen.getvalue().splitlines()[-1].endswith("has no checkpoint of this run.")


def test_the_report_names_an_error_that_the_driver_does_not_expect(scene: Scene) -> None:
    scene.results = [raises(KeyError("stage"))]
    with pytest.raises(KeyError):
        scene.start()
    assert json.loads((scene.folder / "x" / "report.json").read_text())["totals"]["failure"] == "KeyError: 'stage'"


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["faults=[kill stage-0/0 at step 3]", "churn=[join at step 3]"])
def test_a_scheduled_event_that_did_not_happen_fails_the_run(scene: Scene, setting: str) -> None:
    scene.results = [lambda: "finished"]
    code, totals = scene.run(setting)
    assert (code, totals["outcome"]) == (1, "failed")
    assert "at step 3" in totals["failure"]


def test_a_run_that_never_reached_ray_leaves_everything_as_it_was(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The key may be that of a run which continues without its driver on other machines."""
    key = owner_folder("x") / "owner.key"
    key.parent.mkdir(parents=True)
    key.write_text("key")
    before = [path for path in scene.folder.rglob("*") if path.is_file()]
    monkeypatch.setattr(driver, "connect_driver", raises(ClusterUnreachableError("no Ray here")))
    with pytest.raises(ConfigError, match="no Ray here"):
        scene.start()
    assert [path for path in scene.folder.rglob("*") if path.is_file()] == before
    assert key.read_text() == "key"


def test_a_run_deletes_its_key_and_nothing_else_in_the_folder(scene: Scene) -> None:
    folder = owner_folder("x")
    folder.mkdir(parents=True)
    for name in ("owner.key", "ca.pem", "mine"):
        (folder / name).write_text(name)
    scene.results = [lambda: "finished"]
    assert scene.run()[0] == 0
    assert [path.name for path in folder.iterdir()] == ["mine"]


def test_a_run_whose_note_is_already_deleted_deletes_its_key(scene: Scene, tmp_path: Path) -> None:
    """`tessera status` deletes the note of a Ray cluster that has ended."""

    def lose_note() -> str:
        owner_folder("x").mkdir(parents=True)
        (owner_folder("x") / "owner.key").write_text("key")
        (tmp_path / "state" / "tessera" / "runs" / "x.json").unlink()
        return "finished"

    scene.results = [lose_note]
    assert scene.run()[0] == 0 and not owner_folder("x").exists()


class Terminal(PlainConsole):
    """A terminal whose user answers with a function."""

    def __init__(self, answer: Callable[[], str]) -> None:
        super().__init__(file=io.StringIO(), force_terminal=True)
        self._answer = answer

    def input(self, *_: object, **__: object) -> str:
        drawing = [one for one in threading.enumerate() if isinstance(one, _RefreshThread) and not one.done.is_set()]
        assert not drawing, "the display erases the question"
        return self._answer()


@pytest.fixture
def exits(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Exit codes with which the driver has left its run alone."""
    codes: list[int] = []
    monkeypatch.setattr(sys, "stdin", types.SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr(driver.os, "_exit", codes.append)
    monkeypatch.setattr(Telemetry, "record", lambda *_, **__: None)  # only the end of a process closes these files
    return codes


def terminate() -> str:
    signal.raise_signal(signal.SIGTERM)
    return "c"


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "expected"), [(lambda: "c", [0]), (lambda: "", []), (terminate, [])])
def test_after_ctrl_c_on_a_terminal_the_user_may_let_the_run_continue(
    scene: Scene, exits: list[int], answer: Callable[[], str], expected: list[int]
) -> None:
    scene.console, scene.results = Terminal(answer), [raises(KeyboardInterrupt())]
    assert scene.start() == 130
    assert exits == expected


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "stops"), [("", ["interrupt"]), ("s", ["save", "at once"])])
def test_after_ctrl_c_at_one_of_several_sites_only_an_answer_stops_the_run(scene, exits, answer, stops):
    scene.console = Terminal(lambda: answer)
    scene.results = [raises(KeyboardInterrupt())]
    assert scene.start(*ONE_OF_TWO) == 130 and scene.participants[0].stops == stops


def test_a_run_that_is_being_launched_cannot_continue_without_its_driver(
    scene: Scene, exits: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*arguments, **options):
        scene._launch(*arguments)
        raise KeyboardInterrupt

    monkeypatch.setattr(driver, "launch", interrupt)
    scene.console = Terminal(lambda: "c")
    assert scene.start() == 130 and exits == []


@pytest.mark.parametrize(("deaths", "code"), [(2, 0), (3, 1)])
def test_a_launch_in_which_a_process_dies_is_repeated_and_in_the_end_names_it(scene, monkeypatch, deaths, code):
    def dying(*arguments, **options):
        scene._launch(*arguments)
        if len(scene.launched) <= deaths:
            launcher.answers(["amber-bear"], ["call"], "starting 1 participant", lambda text: None)

    launcher.ray.get = raises(ray.exceptions.ActorDiedError())
    monkeypatch.setattr(driver, "launch", dying)
    scene.results = [lambda: "finished"]
    found, totals = scene.run()
    assert (found, len(scene.launched)) == (code, 3)
    assert ("The process of amber-bear died while starting 1 participant" in totals["failure"]) == bool(code)


def test_ctrl_c_while_connecting_to_the_local_cluster_ends_the_cluster(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed: list[bool] = []
    cluster = types.SimpleNamespace(address="127.0.0.1:1", token="", close=lambda: closed.append(True))
    monkeypatch.setattr(driver, "LocalCluster", lambda *_: cluster)
    monkeypatch.setattr(driver, "connect_driver", raises(KeyboardInterrupt()))
    assert scene.run(local=True)[0] == 130 and closed == [True]


@pytest.mark.slow
@pytest.mark.parametrize(("failures", "code"), [(1, 0), (2, 1)])
def test_a_local_cluster_gets_a_second_attempt_to_start(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, failures: int, code: int
) -> None:
    cluster = types.SimpleNamespace(address="127.0.0.1:1", token="", close=lambda: None, save_errors=lambda _: None)
    attempts: list[Any] = [raises(RuntimeError("Ray timed out"))] * failures + [lambda *_: cluster]
    monkeypatch.setattr(driver, "LocalCluster", lambda *_: attempts.pop(0)())
    scene.results = [lambda: "finished"]
    found, totals = scene.run(local=True)
    assert (found, totals["failure"]) == (code, "Cannot start a local Ray cluster: Ray timed out" if code else "")


@pytest.mark.slow
def test_the_same_run_id_cannot_be_started_twice(scene: Scene, tmp_path: Path) -> None:
    """The second driver is refused while the first one monitors its run, whose files stay as they are."""

    def start_again() -> str:
        before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
        with pytest.raises(ConfigError, match=rf"^Run x is already under way \(process {os.getpid()} on .* Choose"):
            scene.run()
        assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == before
        return "finished"

    scene.results = [start_again, lambda: "finished"]
    assert scene.run()[0] == 0 and len(scene.launched) == 1
    assert scene.run()[0] == 0, "the id is free after the run"


@pytest.mark.slow
def test_an_invited_run_that_has_finished_is_refused_and_keeps_its_report(scene: Scene, tmp_path: Path) -> None:
    scene.results = [raises(KeyboardInterrupt()), lambda: "finished", lambda: "finished"]
    scene.start("mesh.invitation_dir=/invitation")
    assert scene.start("mesh.invitation_dir=/invitation") == 0, "a stopped run may go on"
    report = (tmp_path / "x" / "report.json").read_text()
    with pytest.raises(ConfigError, match="Run x has finished: its report is in"):
        scene.start("mesh.invitation_dir=/invitation")
    assert (tmp_path / "x" / "report.json").read_text() == report
    assert scene.start() == 0, "without an invitation, each start is a run of its own"


def test_a_report_folder_that_cannot_be_written_is_refused_before_anything_starts(scene: Scene, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=r"^Cannot keep the model in .*: Not a directory\. Choose another folder"):
        scene.run(f"telemetry.output={tmp_path / 'file'}")
    assert not scene.launched


def test_a_finished_run_without_a_report_is_not_a_success(
    scene: Scene, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder, "RetryPolicy", lambda: RetryPolicy(max_attempts=1))

    def fill_disk() -> str:
        monkeypatch.setattr(Report, "write", raises(OSError(errno.ENOSPC, "No space left on device")))
        return "finished"

    screen = io.StringIO()
    scene.results, scene.console = [fill_disk], PlainConsole(file=screen)
    assert scene.start() == 1
    output = screen.getvalue()
    assert f"The report in {tmp_path / 'x'} is not complete: [Errno 28] No space left on device" in output
    assert "Report: " not in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("events", "code"),
    [
        ([CheckpointNotWritten(20, "no room")], 1),
        ([CheckpointNotWritten(10, "no room"), CheckpointCompleted(CheckpointId(1, 20).folder, 9, 1, 0)], 0),
        ([CheckpointNotWritten(20, "no room"), CheckpointCompleted(CheckpointId(1, 20).folder, 9, 1, 0)], 0),
        ([CheckpointCompleted(CheckpointId(1, 10).folder, 9, 1, 0), CheckpointNotWritten(20, "no room")], 1),
        ([CheckpointNotWritten(10, "no room")], 0),
    ],
)
def test_a_finished_run_whose_final_parameters_are_not_saved_is_not_a_success(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, events: list[RunEvent], code: int
) -> None:
    def monitor(started: object, telemetry: Telemetry, **options: object) -> object:
        def wait_for_end() -> str:
            for event in events:
                telemetry.report(event, "amber-bear")
            if events[-1] != CheckpointNotWritten(20, "no room"):
                save(Store.open(scene.launched[-1].checkpoint.url), CheckpointId(1, 20), run="x")
            return "finished"

        return types.SimpleNamespace(wait_for_end=wait_for_end, all_have_left=False)

    monkeypatch.setattr(driver, "RunMonitor", monitor)
    assert scene.run("train.steps=20")[0] == code


@pytest.mark.slow
def test_a_run_that_lives_on_other_machines_of_the_cluster_keeps_its_files(
    scene: Scene, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its driver has died here. Only Ray knows its participants."""
    scene.results = [lambda: "finished"]
    scene.run()
    owner_folder("x").mkdir(parents=True)
    (owner_folder("x") / "owner.key").write_text("key")
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    monkeypatch.setattr(driver, "check_unused", check_unused)
    monkeypatch.setattr(
        launcher, "list_named_actors", lambda all_namespaces: [{"name": "tessera/x/stage-0/amber-bear"}]
    )
    with pytest.raises(ConfigError, match=r"^Run x is already under way on this Ray cluster\."):
        scene.run()
    assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == before


def drive(scene: Scene, monkeypatch: pytest.MonkeyPatch, name: str, **mesh: bool) -> tuple[int, dict[str, Any]]:
    """Run the driver of a machine with a ticket. Return the exit code, and how it has watched."""
    config = load(None, [f"telemetry.output={scene.folder}", "run_id=x", "telemetry.ray_metrics=false"])
    own = {"invitation_dir": str(scene.folder), "contacts": ("127.0.0.1:1",), "participants": (name,), "joins": True}
    config = dataclasses.replace(config, mesh=dataclasses.replace(config.mesh, **own, **mesh))
    monitor = mock.Mock(side_effect=scene._monitor)
    monkeypatch.setattr(driver, "RunMonitor", monitor)
    monkeypatch.setattr(driver, "ticket_renewal", mock.Mock())
    code = driver.Driver(config, scene.folder / "x", "tessera join", scene.console).run(config, [], None)
    return code, monitor.call_args.kwargs


@pytest.mark.slow
def test_a_clubs_machine_shows_its_past_before_ray_and_waits_for_its_participant(scene, monkeypatch) -> None:
    calls = mock.Mock(**{"member_trustee.return_value": contextlib.nullcontext()})
    monkeypatch.setattr(driver_features, "member_trustee", calls.member_trustee)
    monkeypatch.setattr(driver_features, "member_key", mock.Mock())
    monkeypatch.setattr(driver_features, "MissedRecords", mock.Mock())
    monkeypatch.setattr(Telemetry, "show_past", calls.show_past)
    monkeypatch.setattr(driver, "connect_driver", calls.connect)
    scene.results = [lambda: "stopped"]
    code, watched = drive(scene, monkeypatch, "ann", hosted=True)
    assert code == 130 and watched["is_patient"] and watched["rests"]
    assert [call[0] for call in calls.mock_calls] == ["show_past", "connect", "member_trustee"]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "is_contributor"), [("door_ann-0-12ab", True), ("ann", False)])
def test_only_a_contributor_ends_without_leaving_or_naming_its_report(scene, monkeypatch, name, is_contributor) -> None:
    leave = mock.Mock()
    show_report = mock.Mock()
    monkeypatch.setattr(site_ending.SiteEnding, "leave", leave)
    monkeypatch.setattr(driver, "show_report", show_report)
    scene.results = [raises(StopRequestedError())]
    code, watched = drive(scene, monkeypatch, name)
    assert code == 130 and not watched["is_patient"] and watched["rests"] == is_contributor
    assert leave.called == show_report.called != is_contributor
