"""A call leaves its process as it was, whatever ends it. These train in one process; see tests/system/test_api.py."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import psutil
import pytest

import tessera

TINY = {
    "model": {"hidden_size": 16, "num_layers": 2, "num_heads": 2, "num_kv_heads": 1, "intermediate_size": 24},
    "train": {"steps": 4, "num_microbatches": 2, "microbatch_size": 2, "seq_len": 16},
    "layout": {"stages": 2, "replicas": 1, "max_model_share": 1},
    "data.source": Path(tessera.__file__).with_name("api.py"),
    "telemetry.wandb": "disabled",
}


def surroundings() -> object:
    handlers = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
    variables = {name: value for name, value in os.environ.items() if name != "PYTEST_CURRENT_TEST"}
    return variables, handlers, os.getcwd(), list(sys.path)


@pytest.fixture
def untouched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Iterator[None]:
    """Fails the test if it prints, or leaves anything behind in this process."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    before, threads, children = surroundings(), set(threading.enumerate()), set(psutil.Process().children(True))
    yield
    assert surroundings() == before
    assert set(threading.enumerate()) <= threads and set(psutil.Process().children(True)) <= children
    assert capfd.readouterr() == ("", "")


def test_the_import_brings_neither_torch_nor_ray_nor_a_package_with_a_common_name() -> None:
    code = "import sys, tessera; print(*{'torch', 'ray', 'numpy', 'actors', 'checkpoint'} & set(sys.modules))"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, check=True).stdout.split() == []


@pytest.mark.slow
@pytest.mark.usefixtures("untouched")
def test_a_callback_sees_each_step_and_stops_a_run_in_a_thread_of_an_event_loop() -> None:
    seen: list[object] = []

    class Stopper(tessera.Callback):
        def on_step(self, step: tessera.Step) -> None:
            if step.number == 3:
                raise tessera.StopRun

        def on_end(self, result: tessera.Result) -> None:
            seen.append(result)

    more = {"train.steps": np.int64(1000)}
    result = asyncio.run(asyncio.to_thread(tessera.reference, TINY, more, callbacks=[Stopper(), seen.append]))
    assert seen == [*result.steps, result] and [step.number for step in result.steps] == [1, 2, 3]
    assert (result.outcome, result.checkpoint) == ("stopped", None)
    assert result.losses == pytest.approx([step["loss"] for step in result.report["steps"]])
    assert (result.folder / "report.html").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("untouched")
@pytest.mark.parametrize(
    "error",
    [ZeroDivisionError("mine"), KeyboardInterrupt(), SystemExit(3)],
    ids=repr,
)
def test_what_a_callback_raises_reaches_the_caller_after_the_report_is_written(error: BaseException) -> None:
    def fail(step: tessera.Step) -> None:
        raise error

    with pytest.raises(type(error)) as raised:
        tessera.reference(TINY, ["train.steps=1000", "run_id=x"], callbacks=fail)
    assert raised.value is error
    assert '"outcome": "stopped"' in Path("outputs/x-reference/report.json").read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("untouched")
def test_a_mistake_is_one_sentence_of_the_error_tree() -> None:
    with pytest.raises(tessera.ConfigError, match=r"Did you mean train\.steps\?"):
        tessera.simulate({"train": {"stpes": 3}})
    with pytest.raises(tessera.ConfigError, match="cannot be the value of a setting"):
        tessera.simulate({"train.steps": object()})
    with pytest.raises(TypeError, match="A callback is an instance"):
        tessera.simulate(callbacks=[tessera.Callback])


@pytest.mark.slow
@pytest.mark.usefixtures("untouched")
def test_a_config_is_a_file_a_mapping_and_overrides() -> None:
    Path("run.yaml").write_text("train: {steps: 5, seed: 2}\nmesh: {bundle: ''}\n")
    with pytest.warns(UserWarning, match="mesh.bundle -> mesh.invitation_dir"):
        config = tessera.load_config(Path("run.yaml"), {"train.steps": 7})
    assert (config["train"]["steps"], config["train"]["seed"]) == (7, 2)
    assert tessera.load_config(config) == config
    assert tessera.plan(TINY)["best"]["tokens_per_s"] > 0
    with pytest.raises(tessera.CheckpointError, match="nowhere"):
        tessera.export("nowhere", "model")


@pytest.mark.slow
def test_a_run_stops_and_leaves_nothing_when_its_caller_is_killed(tmp_path: Path) -> None:
    die = "lambda step: (print(psutil.Process().children()[0].pid, flush=True), os.kill(os.getpid(), 9))"
    code = f"tessera.reference(TINY, ['train.steps=99999', 'run_id=x'], callbacks={die})"
    (tmp_path / "tmp").mkdir()
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2]), "TMPDIR": str(tmp_path / "tmp")}
    command = [sys.executable, "-c", f"import os, psutil, tessera; from {__name__} import TINY; {code}"]
    child = int(subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True).stdout)
    with contextlib.suppress(psutil.NoSuchProcess):
        psutil.Process(child).wait(600)
    assert '"outcome": "stopped"' in (tmp_path / "outputs/x-reference/report.json").read_text()
    assert not list((tmp_path / "tmp").glob("tessera-*"))
