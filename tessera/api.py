"""The functions of the API. All but `load_model` hand their work to a child process; see `child_process.py`."""

from __future__ import annotations

import contextlib
import os
import warnings
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from tessera.arguments import Callbacks, Config, Overrides, Place, settings_of
from tessera.callbacks import CallbackList, Result
from tessera.child_process import call
from tessera.errors import CheckpointError, ConfigError, StartAgainError

if TYPE_CHECKING:
    from orchestrator.artifacts.export.generation import TextModel


def simulate(
    config: Config = None, overrides: Overrides = (), *, callbacks: Callbacks = (), progress: bool = False
) -> Result:
    """Train with all participants on this machine, as `tessera simulate` does. `progress` prints what that prints.

    Raises ConfigError and RunError. KeyboardInterrupt stops the run with a last checkpoint, and is raised after that;
    a second one skips the checkpoint.
    """
    return _run("simulate", config, overrides, callbacks, progress)


def train(
    config: Config = None, overrides: Overrides = (), *, callbacks: Callbacks = (), progress: bool = False
) -> Result:
    """Train on the Ray cluster of `ray.address`, by default the one that this process is connected to.

    All else is as in `simulate`.
    """
    return _run("train", config, overrides, callbacks, progress)


def host(
    config: Config = None,
    overrides: Overrides = (),
    *,
    name: str = "",
    expect: int = 0,
    port: int = 0,
    address: str = "",
    relay: str = "",
    callbacks: Callbacks = (),
    progress: bool = False,
    continues: bool = False,
    from_version: int = 0,
    serve_version: int = 0,
    abandon: bool = False,
) -> Result:
    """Start this machine's part of a training run and gather the others, as `tessera host` does with the same options.

    The call returns when the training has ended. The same call continues a training run, and serves one that has ended.
    The last four arguments are `--continue`, `--from`, `--serve` and `--abandon`.
    KeyboardInterrupt and `StopRun` take only this machine away. Raises ConfigError and RunError.
    """
    options = {"name": name, "expect": expect, "port": port, "address": address, "relay": relay}
    options |= {"continues": continues, "start": from_version, "serves": serve_version, "abandons": abandon}
    listed = list(callbacks) if isinstance(callbacks, Iterable) else [callbacks]
    while True:  # like the command, start again to take part in the club's later run
        with contextlib.suppress(StartAgainError):
            return _run("host", config, overrides, listed, progress, options=options)


def versions(run_id: str = "") -> list[dict[str, Any]]:
    """Return the versions of a club's model, as `tessera versions --json` prints them. Raises ConfigError."""
    model_versions: list[dict[str, Any]] = call("versions", {"run_id": run_id})
    return model_versions


def backup(file: Place) -> None:
    """Write this person's keys and clubs into a file, as `tessera backup` does. Raises ConfigError."""
    call("backup", {"file": os.fspath(file)})


def restore(file: Place) -> None:
    """Bring back what this machine lacks of such a file, as `tessera restore` does. Raises ConfigError."""
    call("restore", {"file": os.fspath(file)})


def reference(
    config: Config = None, overrides: Overrides = (), *, callbacks: Callbacks = (), progress: bool = False
) -> Result:
    """Run the same training in one process with plain torch. It waits for its callbacks, and keeps no model."""
    return _run("reference", config, overrides, callbacks, progress)


def load_config(config: Config = None, overrides: Overrides = ()) -> dict[str, Any]:
    """Return all settings of a run by section, checked; passing them on fixes those that follow the hardware.

    Raises ConfigError.
    """
    settings: dict[str, Any] = call("load_config", settings_of(config, overrides))
    return settings


def plan(
    config: Config = None, overrides: Overrides = (), *, participants: Place = "", tokens: float = 0, trial: Place = ""
) -> dict[str, Any]:
    """Predict the speed of a run and find its best layout; return what `tessera plan --json` prints.

    Args:
        config: of the run.
        overrides: of the config.
        participants: path of a participants file; empty for those that the config starts.
        tokens: that the run should train; 0 for those of the config.
        trial: the folder of a `tessera trial`, whose results take the place of ours.

    Raises ConfigError.
    """
    options = {"participants": os.fspath(participants), "tokens": tokens, "trial": os.fspath(trial)}
    prediction: dict[str, Any] = call("plan", settings_of(config, overrides) | options)
    return prediction


def export(
    checkpoint: Place | Result | None,
    folder: Place,
    *,
    commit: int | None = None,
    adapter: bool = False,
    dtype: Literal["auto", "original", "fp32", "bf16", "fp16"] = "auto",
    overwrite: bool = False,
    base: Place = "",
    version: int = 0,
    allow_changed_part: bool = False,
) -> Path:
    """Write a model as a folder that transformers loads, and return that folder. Raises CheckpointError.

    Args:
        checkpoint: a result, a store, a run's folder, or the folder of one checkpoint.
        folder: new or empty.
        commit: None for the best checkpoint if the run has kept one, and else the newest good one.
        adapter: write only LoRA's matrices, for peft.
        dtype: `auto` is that of the pretrained model if it loses nothing, and else fp32.
        overwrite: replace the model in a folder that is not empty.
        base: where the pretrained model is now.
        version: of a club's model, if `checkpoint` is the club's name; 0 for the one that answers.
        allow_changed_part: use a custom block or codec that was edited after the training, in place of a refusal.
    """
    options = {"folder": os.fspath(folder), "adapter": adapter, "dtype": dtype, "overwrite": overwrite}
    return Path(call("export", _model(checkpoint, commit, base, allow_changed_part) | options | {"version": version}))


def generate(
    checkpoint: Place | Result | None,
    prompt: str = "",
    *,
    max_tokens: int | None = None,
    temperature: float | None = None,
    seed: int | None = None,
    commit: int | None = None,
    base: Place = "",
    allow_changed_part: bool = False,
) -> str:
    """Return what a model writes after a prompt, or answers to it. Each call loads the model. Raises CheckpointError.

    A `temperature` of 0 always takes the most likely token. See `export` for the other arguments.
    """
    sampling = {name: value for name, value in (("temperature", temperature), ("seed", seed)) if value is not None}
    options = {"prompt": prompt, "max_tokens": max_tokens, "sampling": sampling}
    return str(call("generate", _model(checkpoint, commit, base, allow_changed_part) | options))


def load_model(
    checkpoint: Place | Result | None,
    *,
    commit: int | None = None,
    base: Place = "",
    device: str = "cpu",
    dtype: Literal["fp32", "bf16"] = "fp32",
    allow_changed_part: bool = False,
) -> TextModel:
    """Load a whole model into this process, where its method `stream` yields text piece by piece.

    This imports torch. `device` is torch's name, such as `cuda`. See `export` for the other arguments.
    A warning says so if another checkpoint than the newest is loaded. Raises CheckpointError.
    """
    from orchestrator.artifacts.export import generation
    from orchestrator.artifacts.export.saved_model import with_saved_model
    from orchestrator.artifacts.export.trained_parts import accepting_changed_parts
    from tessera.registry import in_this_process

    source = _model(checkpoint, commit, base, allow_changed_part)
    load = partial(generation.load_model, device=device, dtype=dtype)
    try:
        with in_this_process(), accepting_changed_parts(allow_changed_part):
            return with_saved_model(source["place"], commit, source["base"], load, warnings.warn)
    except (ValueError, OSError) as error:
        raise CheckpointError(str(error)) from error


def _run(
    command: str, config: Config, overrides: Overrides, callbacks: Callbacks, progress: bool, **more: Any
) -> Result:
    """Run a training command in a child process, feed the callbacks, and return the result."""
    callback_list = CallbackList(callbacks if isinstance(callbacks, Iterable) else [callbacks])
    result: Result = call(command, settings_of(config, overrides) | more, callback_list, progress=progress)
    return result


def _model(checkpoint: Place | Result | None, commit: int | None, base: Place, may_differ: bool) -> dict[str, Any]:
    """Return the arguments that tell the child process which model to load. Raises ConfigError."""
    place = checkpoint.checkpoint if isinstance(checkpoint, Result) else checkpoint
    if place is None:
        raise ConfigError("This result has no checkpoint.")
    return {"place": os.fspath(place), "commit": commit, "base": os.fspath(base), "may_differ": may_differ}
