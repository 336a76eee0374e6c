"""The `tessera` command: help texts and errors."""

from __future__ import annotations

import contextlib
import errno
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from ray.exceptions import RayTaskError

from orchestrator.artifacts import checkpoint_list as checkpoints
from orchestrator.cli.main import main
from orchestrator.cli.overview import subcommands
from orchestrator.cli.parser import argument_parser
from orchestrator.config.run_config import ConfigError
from orchestrator.run import starting

ROOT = Path(__file__).resolve().parents[3]
COMMANDS = list(subcommands(argument_parser()))

QUICKSTART = str(ROOT / "cluster_configs/runs/quickstart.yaml")
CLUSTER = str(ROOT / "cluster_configs/runs/cluster.yaml")


def help_text(*arguments: str, capsys: pytest.CaptureFixture[str]) -> str:
    with pytest.raises(SystemExit) as caught:
        main([*arguments, "--help"])
    assert caught.value.code == 0
    return capsys.readouterr().out


def test_the_help_lists_every_command(capsys: pytest.CaptureFixture[str]) -> None:
    text = help_text(capsys=capsys)
    assert text.startswith("usage: tessera ")
    assert [name for name in COMMANDS if f"\n    {name}" not in text] == []


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.slow
def test_the_help_of_a_command_shows_an_example_that_parses(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    text = help_text(command, capsys=capsys)
    assert text.startswith(f"usage: tessera {command} ")
    examples = re.split(r"examples?:\n", text)[1].strip().splitlines()
    for example in (shlex.split(line.split(" > ")[0]) for line in examples):
        assert example[:2] == ["tessera", command]
        assert argument_parser().parse_args(example[1:]).command == command


def test_settings_may_stand_before_and_after_options(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", "train.steps=3", "--dry-run", "train.seed=7"]) == 0
    printed = capsys.readouterr().out
    assert "steps: 3\n" in printed and "seed: 7\n" in printed


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (
            ["simulate", "--train.steps=3"],
            "is no option. Write settings without hyphens: train.steps=3",
        ),
        (["simulate", "--trase", "x=1"], "unrecognized arguments: --trase"),
        (["status", "a-run", "b-run"], "unrecognized arguments: b-run"),
    ],
)
def test_an_unknown_argument_is_an_error(arguments: list[str], says: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(arguments)
    assert caught.value.code == 2
    assert says in capsys.readouterr().err


@pytest.mark.slow
def test_python_m_orchestrator_calls_itself_tessera() -> None:
    command = [sys.executable, "-m", "orchestrator", "fly"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert done.stderr.startswith("usage: tessera ") and "orchestrator" not in done.stderr


def test_remove_voters_passes_its_flags_on(monkeypatch) -> None:
    calls = []
    monkeypatch.setattr(
        "orchestrator.run.operate.remove_voters.remove_voters",
        lambda *given, assume_yes, console: calls.append((*given, assume_yes)) or 0,
    )
    assert main(["remove-voters", "some-run", "ann", "--owner", "keys", "--yes", "--address", "auto"]) == 0
    assert calls == [("some-run", "auto", ["ann"], "keys", True)]


@pytest.mark.parametrize(
    ("error", "says"),
    [
        (FileNotFoundError(errno.ENOENT, "No such file or directory", "/x"), "/x: No such file or directory"),
        (RayTaskError("leave", "", OSError("no room"), "ray::MeshActor", 7, "::1").as_instanceof_cause(),
         "Ray failed: OSError: no room"),
        (ConfigError("train.steps must be positive."), "train.steps must be positive."),
    ],
)  # fmt: skip
def test_an_error_of_files_or_ray_is_one_sentence(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], error: Exception, says: str
) -> None:
    def fail(*_: object, **__: object) -> int:
        raise error

    monkeypatch.setattr(checkpoints, "show_checkpoints", fail)
    assert main(["checkpoints", "outputs"]) == 2
    assert capsys.readouterr().err == f"tessera: {says}\n"


def test_a_bug_keeps_its_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoints, "show_checkpoints", None)
    with pytest.raises(TypeError):
        main(["checkpoints", "outputs"])


def test_ctrl_c_ends_a_command_without_a_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object, **__: object) -> int:
        raise KeyboardInterrupt

    monkeypatch.setattr(checkpoints, "show_checkpoints", interrupt)
    assert main(["checkpoints", "outputs"]) == 130


def test_train_refuses_to_emulate_slow_connections_unless_it_is_allowed(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(starting, "run", lambda *_, **__: 0)
    assert main(["train", "--config", QUICKSTART]) == 2
    assert capsys.readouterr().err.startswith("tessera: emulate.up_mbps would slow down real training. ")
    assert main(["train", "--config", QUICKSTART, "emulate.allow=true"]) == 0
    assert main(["train", "--config", CLUSTER]) == 0
    assert main(["simulate", "--config", QUICKSTART, "ray.address=auto"]) == 0


def test_the_reference_does_not_resume(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["reference", "checkpoint.resume=/kept"]) == 2
    assert "`tessera reference` trains from the beginning" in capsys.readouterr().err


def test_the_help_begins_with_the_commands_of_a_run_on_ones_own_cluster(capsys):
    with contextlib.suppress(SystemExit):
        main(["--help"])
    text = capsys.readouterr().out
    assert re.findall(r"^    ([a-z-]+) ", text, re.MULTILINE)[:4] == ["train", "simulate", "status", "export"]
    assert re.search(r"(?s)\nOn a Ray cluster:.*\nAcross labs:.*\nIn an open run:.*\nIn a club:", text)
