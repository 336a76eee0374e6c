"""`tessera trial`: chooses a scale, trains what its folder lacks, and shows the result."""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from pydantic import TypeAdapter
from rich.console import Console
from rich.progress import Progress

from checkpoint.storage.file_lock import FileLock
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.digest import digest
from orchestrator.installation.versions import VERSION
from orchestrator.output.files import write_atomic
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.telemetry.format.text import count, size
from orchestrator.trial.arms import Arm, arms_of, check_can_try, tried_settings
from orchestrator.trial.budget import estimated_minutes, largest_within, relative_costs
from orchestrator.trial.display import loss_table, plot, sample_table
from orchestrator.trial.results import Results, Trained
from orchestrator.trial.scale import MOST_REPLICAS, MOST_STAGES, WIDTHS, Scale, scale_of
from orchestrator.trial.text import TrialText, needed_characters
from orchestrator.trial.training import train_arm
from sharding.engine.device_choice import choose_device
from sharding.zero.heap import keep_heap

Stored = TypeVar("Stored")


@dataclass(frozen=True)
class TrialOptions:
    """The options of the command. With 0, the trial chooses a value."""

    minutes: float
    width: int = 0
    stages: int = 0
    replicas: int = 0
    with_frozen: bool = False

    def __post_init__(self) -> None:
        if self.width not in (0, *WIDTHS):
            raise ConfigError(f"--width must be one of {', '.join(map(str, WIDTHS))}.")
        if self.stages and not 2 <= self.stages <= MOST_STAGES:
            raise ConfigError(f"--stages must be from 2 to {MOST_STAGES}.")
        if self.replicas > MOST_REPLICAS:
            raise ConfigError(f"--replicas must be at most {MOST_REPLICAS}.")


def run_trial(config: RunConfig, options: TrialOptions, folder: Path, console: Console) -> Results:
    """Begin or continue a trial, print its results, and write them into the folder. Raises ValueError and OSError."""
    notify = partial(console.print, highlight=False, markup=False, soft_wrap=True)
    check_can_try(config)
    device = choose_device(config.local.device)
    keep_heap()
    notify(f"Reading {config.data.named} ...")
    text = TrialText(config)
    with _locked(folder / "work") as work:
        scale = _chosen_scale(config, options, text, device, work)
        notify(
            f"The trial's model has {scale.layers} blocks of width {scale.width} in {scale.stages} stages, and trains "
            f"on {count(scale.tokens)} tokens on the {'processor' if device == 'cpu' else 'GPU'}. "
            "After an interruption, the same command continues."
        )
        arms = arms_of(config, scale, with_frozen=options.with_frozen)
        results = Results(
            scale, _train_all(arms, text.written(work, scale), device, work, console), tried_settings(arms)
        )
        write_atomic(folder / "trial.json", json.dumps(results.as_json(), indent=1) + "\n")
        write_atomic(folder / "trial.svg", plot(results))
    console.print("", sample_table(results), "", loss_table(results), "")
    for line in _caveats(config, scale):
        notify(line)
    if not results.doubt:
        notify(f"To plan with these results, give `tessera plan` the option --trial {shlex.quote(str(folder))}")
    notify(f"Plot: {folder / 'trial.svg'}")
    notify(results.sentence, style="bold")
    return results


def _caveats(config: RunConfig, scale: Scale) -> Iterator[str]:
    if scale.stages < config.layout.stages:
        yield f"The run has {config.layout.stages} stages, and the trial {scale.stages}. More boundaries cost more."
    if config.averaging.has_local_steps and config.layout.reserved_stages:
        yield f"The rounds had {scale.replicas} replicas. More learn less from each token, which --replicas can try."


@contextlib.contextmanager
def _locked(work: Path) -> Iterator[Path]:
    work.mkdir(parents=True, exist_ok=True)
    lock = FileLock(work / "lock")
    if not lock.acquire():
        raise ConfigError(f"Another trial is using {work.parent}. Wait for it, or choose another folder with --out.")
    try:
        yield work
    finally:
        lock.release()


def _chosen_scale(config: RunConfig, options: TrialOptions, text: TrialText, device: str, work: Path) -> Scale:
    """The choice is stored, because a second measurement of the device could choose another."""
    widths = [width for width in WIDTHS if width <= max(WIDTHS[0], config.model.hidden_size)]
    if options.width:
        widths = [options.width]
    scales = [scale_of(config, width, options.stages, options.replicas) for width in widths]
    if not text.is_enough_for(scales[0]):
        needed = size(needed_characters(scales[0]))
        raise ConfigError(f"A trial of width {widths[0]} needs {needed} of text, and {config.data.named} has less.")
    if options.width:
        return scales[0]
    scales = list(filter(text.is_enough_for, scales))
    path = _file_for(work, "scale", scales, options.minutes, device)

    def estimate(scale: Scale) -> float:
        return estimated_minutes(arms_of(config, scale, with_frozen=options.with_frozen), scale, device)

    chosen = _read(path, Scale) or largest_within(options.minutes, scales, estimate)
    write_atomic(path, json.dumps(asdict(chosen)))
    return chosen


def _train_all(arms: Sequence[Arm], data: DataConfig, device: str, work: Path, console: Console) -> list[Trained]:
    costs = relative_costs(arms)
    trainings: list[Trained] = []
    with Progress(console=console, transient=True, speed_estimate_period=120) as progress:
        bar = progress.add_task("", total=sum(costs))

        def show(steps: int) -> None:
            number = len(trainings)
            progress.update(
                bar, completed=sum(costs[:number]) + costs[number] * steps / arms[number].config.train.steps
            )

        for number, arm in enumerate(arms):
            title = f"{number + 1}/{len(arms)} {arm.label}"
            progress.reset(bar, description=title, completed=sum(costs[:number]))  # type: ignore[arg-type]
            # A training is named by its own settings, so a trial of another codec reuses the plain models.
            config = arm.config
            settings = config.model, config.optimizer, config.layout, config.codec, config.averaging, config.train
            path = _file_for(work, arm.role, settings, Path(data.source).name, data.vocab_size)
            trained = _read(path, Trained)
            if trained is None:
                state_file = path.with_suffix(f".{device}.pt")
                trained = train_arm(
                    replace(arm, config=resolve_data(replace(config, data=data))), device, state_file, show
                )
                write_atomic(path, json.dumps(asdict(trained)))
                state_file.unlink(missing_ok=True)
            trainings.append(trained)
            console.print(f"{title}: done", highlight=False)
    return trainings


def _file_for(work: Path, name: str, *inputs: object) -> Path:
    return work / f"{name}-{digest(repr((VERSION, inputs)))[:12]}.json"


def _read(path: Path, kind: type[Stored]) -> Stored | None:
    """Return None if the file is missing or damaged, so that its work is done again."""
    try:
        return TypeAdapter(kind).validate_json(path.read_bytes())
    except (FileNotFoundError, ValueError):
        return None
