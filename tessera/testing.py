"""Train in the calling process, for tests: the real protocols and engine, in virtual time and without Ray.

    result = tessera.testing.simulate(config, faults=["kill stage-1/0 at step 4"])
    assert result.losses == pytest.approx(tessera.testing.reference(config).losses, rel=1e-4)

Importing this module imports neither torch nor Ray. Its calls import torch.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import itertools
import os
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tessera.arguments import Callbacks, Config, Overrides, Place, settings_of
from tessera.callbacks import CallbackList, News, Result
from tessera.errors import ConfigError, RunError
from tessera.registry import in_this_process, named_callback

if TYPE_CHECKING:
    from rich.console import Console

    from orchestrator.config.run_config import RunConfig
    from orchestrator.run.participants.report import Watch

__all__ = ["reference", "simulate"]

CHURN_WORDS = ("join", "leave", "remove")
RUN_ID = "test"
"""The default run id. It is fixed, because the names of the participants follow from it."""
GC_THRESHOLDS = (100_000, 50, 1000)
"""Makes garbage collections rare. Imports create a million lasting objects, and a simulation many short-lived ones,
and scanning them would take seconds."""


def simulate(
    config: Config = None,
    overrides: Overrides = (),
    *,
    faults: Iterable[str] | str = (),
    links: Mapping[str, Any] | None = None,
    seed: int = 0,
    callbacks: Callbacks = (),
    progress: bool = False,
) -> Result:
    """Train as `tessera.simulate` does, but with all participants in this process and on a simulated network.

    Args:
        config: of the run. Each participant computes on one rank, with a warning if the config gives it more.
        overrides: of the config.
        faults: sentences of the settings `faults` and `churn`, on top of the config's: `kill stage-1/0 at step 4`,
            `partition leader 20s at step 2`, `join at step 3`, `leave stage-0/1 at second 10`.
        links: settings of the section `emulate`, such as `{"up_mbps": 20, "delay_ms": 30}`. Its entry `sites` lists
            participants that share one link: `[{"who": ["stage-0", "stage-1/0"], "up_mbps": 50, "down_mbps": 100}]`.
        seed: of timing, routes and keys; the same one repeats a run bit for bit. The weights have `train.seed`.
        callbacks: called in this thread. Virtual time stands still meanwhile.
        progress: print what `tessera simulate` prints.

    Raises ConfigError, and whatever a custom part or a callback raises while the run trains. Raises RunError, with the
    `result`, if the run fails or cannot go on, or if a fault has never happened.
    """
    sentences = [faults] if isinstance(faults, str) else list(faults)
    if wrong := [sentence for sentence in sentences if not isinstance(sentence, str)]:
        raise ConfigError(f"A fault is a sentence such as 'kill stage-1/0 at step 4', but not {wrong[0]!r}.")
    if not isinstance(seed, int) or seed < 0:
        raise ConfigError(f"The seed is an integer from 0 on, but not {seed!r}.")
    if not isinstance(links, Mapping | None):
        raise ConfigError(f"Links are settings of `emulate`, such as {{'up_mbps': 20}}, but not {links!r}.")
    churn = [sentence for sentence in sentences if sentence.strip().startswith(CHURN_WORDS)]
    other_faults = [sentence for sentence in sentences if sentence not in churn]
    settings = settings_of(config, overrides)
    emulate = dict(links or {})
    sites = emulate.pop("sites", ())
    if emulate:
        settings["layers"] += settings_of({"emulate": emulate}, ())["layers"]

    def train(loaded: RunConfig, console: Console, watch: Watch) -> int:
        from orchestrator.testing.driver import run
        from orchestrator.testing.refusals import unplayed_ranks

        for note in unplayed_ranks(loaded):
            _warn(f"{note.sentence}.")
        loaded = dataclasses.replace(loaded, faults=[*loaded.faults, *other_faults], churn=[*loaded.churn, *churn])
        return run(_with_free_folder(loaded), f"tessera.testing.simulate(seed={seed})", console, watch, seed, sites)

    return _run(train, settings, callbacks, progress)


def reference(
    config: Config = None,
    overrides: Overrides = (),
    *,
    routes: Result | Place = "",
    callbacks: Callbacks = (),
    progress: bool = False,
) -> Result:
    """Train as `tessera.reference` does, with plain torch, but in this process.

    With local steps, the losses depend on which replica has computed which microbatch. `routes` is the result, or the
    folder, of a run whose routes are followed. A round that has lost a member is repeated only approximately, unless
    it has flowed. See `simulate` for the other arguments and the errors.
    """
    followed = os.fspath(routes.folder if isinstance(routes, Result) else routes)

    def train(loaded: RunConfig, console: Console, watch: Watch) -> int:
        from orchestrator.run.reference.driver import run_reference_command

        loaded = _with_free_folder(loaded, "-reference")
        return run_reference_command(loaded, "tessera.testing.reference()", console, watch, followed)

    return _run(train, settings_of(config, overrides) | {"follows": followed}, callbacks, progress)


@contextlib.contextmanager
def _rare_collections() -> Iterator[None]:
    before = gc.get_threshold()
    gc.set_threshold(*GC_THRESHOLDS)
    try:
        yield
    finally:
        gc.collect(1)  # frees the engines
        gc.set_threshold(*before)


@_rare_collections()
def _run(
    train: Callable[[RunConfig, Console, Watch], int], settings: Mapping[str, Any], callbacks: Callbacks, progress: bool
) -> Result:
    """Load the config, call `train`, which returns an exit code, and return the result."""
    from tessera.calling_process import borrowed_process

    callback_list = CallbackList(callbacks if isinstance(callbacks, Iterable) else [callbacks])
    results: list[Result] = []

    def keep_result(news: News) -> None:
        if isinstance(news, Result):
            results.append(news)

    with borrowed_process(), in_this_process():
        from orchestrator.environment.output.console import PlainConsole
        from tessera.watcher import Watcher

        watcher = Watcher(callback_list, keep_result)
        try:
            config = _prepared(**settings)
            callback_list.add(map(named_callback, config.telemetry.callbacks))
            code = train(config, PlainConsole(quiet=not progress), watcher.watch)
        except ValueError as error:
            # Only before the run has begun does a ValueError mean a bad config.
            if watcher.telemetry is not None or isinstance(error, ConfigError):
                raise
            raise ConfigError(str(error)) from error.__cause__  # keep a custom part's exception as the cause
        watcher.end(code)
    (result,) = results
    if result.outcome == "failed":
        raise RunError(watcher.failure, result)
    if result.outcome == "stopped" and not callback_list.wants_stop:  # the reference takes Ctrl+C for a stop
        raise KeyboardInterrupt
    return result


def _prepared(path: str | None, layers: list[Mapping[str, Any]], arguments: list[str], follows: str = "") -> RunConfig:
    """Return the config with its parts, and without the outputs that need Ray, a port or another process."""
    from orchestrator.run.preparation.continued_config import load_for
    from tessera.own_parts import prepared

    config = prepared(load_for("simulate", path, arguments, layers=layers, warn=_warn, follows=follows))
    telemetry = dataclasses.replace(
        config.telemetry, wandb="disabled", ray_metrics=False, live_page=False, progress="lines"
    )
    checkpoint = dataclasses.replace(config.checkpoint, unset=[])  # a test depends on no hardware and no measured cost
    return dataclasses.replace(config, run_id=config.run_id or RUN_ID, telemetry=telemetry, checkpoint=checkpoint)


def _warn(text: str) -> None:
    if text:
        warnings.warn(text.removeprefix("tessera: warning: ").strip(), stacklevel=2)


def _with_free_folder(config: RunConfig, suffix: str = "") -> RunConfig:
    """Return the config with a report folder that no earlier call has used, so that its result stays whole."""
    from orchestrator.run.participants.report import report_folder

    for number in itertools.count(2):
        if not Path(report_folder(config, suffix)).exists():
            break
        telemetry = dataclasses.replace(config.telemetry, folder_suffix=f"-{number}")
        config = dataclasses.replace(config, telemetry=telemetry)
    return config
