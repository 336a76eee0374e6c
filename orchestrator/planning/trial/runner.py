"""Runs a trial: chooses a scale, trains what its folder lacks, and shows the result."""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

from pydantic import TypeAdapter
from rich.console import Console

from checkpoint.storage.file_lock import FileLock
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.digest import digest
from orchestrator.data.errors import TooFewTokensError
from orchestrator.environment.installation.versions import VERSION
from orchestrator.environment.output.files import write_atomic
from orchestrator.planning.trial.arms import Arm, Role, check_can_try
from orchestrator.planning.trial.budget import estimated_minutes, largest_within
from orchestrator.planning.trial.candidates import Candidate
from orchestrator.planning.trial.comparison import comparison_plot, comparison_table, printable_sample
from orchestrator.planning.trial.procedure import conduct, planned_arms
from orchestrator.planning.trial.progress import TrialProgress
from orchestrator.planning.trial.results import Results, Trained
from orchestrator.planning.trial.scale import MOST_REPLICAS, MOST_STAGES, WIDTHS, Scale, run_replicas, scale_of
from orchestrator.planning.trial.text import TrialText, needed_characters
from orchestrator.planning.trial.training import train_arm
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.run.preparation.start_notes import method_notes, settings_that_methods_ignore
from orchestrator.telemetry.format.text import count, size
from sharding.engine.device_choice import choose_device
from sharding.zero.heap import keep_heap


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


def run_trial(
    config: RunConfig, options: TrialOptions, folder: Path, console: Console, others: Sequence[Candidate] = ()
) -> Results:
    """Begin or continue a trial, print its results, and write them into the folder. Raises ValueError and OSError.

    others: the candidates that are compared with the config's own settings.
    """
    notify = console.print
    candidates = list({candidate.label: candidate for candidate in (Candidate(config), *others)}.values())
    for candidate in candidates:
        check_can_try(candidate.config)
    for candidate in candidates:
        unused = [note.line for note in settings_that_methods_ignore(candidate.config)]
        for line in (*method_notes(candidate.config), *unused):
            notify(line)
    device = choose_device(config.local.device)
    keep_heap()
    notify(
        f"Reading {config.data.named} ... As for a run, all of it is tokenised and cached, which --minutes does not "
        "count. If that takes too long, give the trial a part of the text."
    )
    scales = _scales(config, options)
    text = _text_for(config, scales[0])
    with _locked(folder / "work") as work:
        scale = _chosen_scale(candidates, options, list(filter(text.is_enough_for, scales)), device, work)
        notify(
            f"The trial's model has {scale.layers} blocks of width {scale.width} in {scale.stages} stages, and trains "
            f"on {count(scale.tokens)} tokens on the {'processor' if device == 'cpu' else 'GPU'}. "
            "After an interruption, the same command continues."
        )
        progress = TrialProgress(planned_arms(candidates, scale, with_frozen=options.with_frozen), console)
        train = partial(_train_once, data=text.written(work, scale), device=device, work=work, progress=progress)
        results = conduct(candidates, scale, train, with_frozen=options.with_frozen)
        write_atomic(folder / "trial.json", json.dumps(results.as_json(), indent=1) + "\n")
        write_atomic(folder / "trial.svg", comparison_plot(results))
    notify("")
    for row in results.compared:
        notify(f"{row.label} writes: {printable_sample(row.whole)}")
    console.print("", comparison_table(results), "")
    for line in _caveats(candidates, results):
        notify(line)
    if results.has_prices:
        notify(f"To plan with these results, give `tessera plan` the option --trial {shlex.quote(str(folder))}")
    notify(f"Plot: {folder / 'trial.svg'}")
    notify(results.sentence, style="bold")
    return results


def _caveats(candidates: Sequence[Candidate], results: Results) -> Iterator[str]:
    """Yield what the trial has trained in place of the run's settings, and what it could not tell."""
    config = candidates[0].config
    scale = results.scale
    if scale.stages < config.layout.stages:
        yield f"The run has {config.layout.stages} stages, and the trial {scale.stages}. More boundaries cost more."
    if any(candidate.config.averaging.has_local_steps for candidate in candidates):
        yield _replicas_line(config, scale)
    for candidate, row in zip(candidates, results.compared[1:], strict=True):
        averaging = candidate.config.averaging
        interval = int(row.settings["averaging.interval"])
        if interval < averaging.interval:
            yield (
                f"For {row.label}, rounds of {interval} steps were trained in place of {averaging.interval}, which "
                f"{scale.steps} steps do not reach. The figures are for {interval}; longer rounds cost more tokens."
            )
        if not averaging.has_local_steps and averaging.bits < 32:
            yield f"For {row.label}, exact averages were trained in place of those with {averaging.bits} bits."
    for row in results.compared:
        if row.is_at_edge:
            yield f"For {row.label}, the best rate is at the edge of the search, so another one may be better."
    for trained in results.judged:
        if trained.role is Role.FROZEN and (worth := results.worth(trained)):
            yield f"With early stages frozen, the effective size is {worth}. It should be about {1 / scale.stages:.2f}."
    if results.doubt and results.doubt != results.sentence:
        yield f"No effective size can be read. {results.doubt}"


def _replicas_line(config: RunConfig, scale: Scale) -> str:
    trained = "one replica" if scale.replicas == 1 else f"{scale.replicas} replicas"
    instead = "" if scale.replicas == run_replicas(config) else f" in place of {run_replicas(config)}"
    return f"The rounds had {trained}{instead}. More learn less from each token, which --replicas can try."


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


def _scales(config: RunConfig, options: TrialOptions) -> list[Scale]:
    widths = [width for width in WIDTHS if width <= max(WIDTHS[0], config.model.hidden_size)]
    if options.width:
        widths = [options.width]
    return [scale_of(config, width, options.stages, options.replicas) for width in widths]


def _text_for(config: RunConfig, smallest: Scale) -> TrialText:
    with contextlib.suppress(TooFewTokensError):  # its advice is about the run's rows, which a trial does not have
        text = TrialText(config)
        if text.is_enough_for(smallest):
            return text
    needed = size(needed_characters(smallest))
    raise ConfigError(f"A trial of width {smallest.width} needs {needed} of text, and {config.data.named} has less.")


def _chosen_scale(
    candidates: Sequence[Candidate], options: TrialOptions, scales: Sequence[Scale], device: str, work: Path
) -> Scale:
    """The choice is stored, because a second measurement of the device could choose another."""
    if options.width:
        return scales[0]
    path = _file_for(work, "scale", scales, options.minutes, device)

    def estimate(scale: Scale) -> float:
        return estimated_minutes(planned_arms(candidates, scale, with_frozen=options.with_frozen), scale, device)

    chosen = _read(path, Scale) or largest_within(options.minutes, scales, estimate)
    write_atomic(path, json.dumps(asdict(chosen)))
    return chosen


def _train_once(arm: Arm, *, data: DataConfig, device: str, work: Path, progress: TrialProgress) -> Trained:
    """A training is named by its own settings, so a trial of another codec reuses the plain models."""
    config = arm.config
    settings = config.model, config.optimizer, config.layout, config.codec, config.averaging, config.train
    path = _file_for(work, arm.role, settings, Path(data.source).name, data.vocab_size)
    trained = _read(path, Trained)
    if trained is None:
        state_file = path.with_suffix(f".{device}.pt")
        with progress.training(arm) as show:
            trained = train_arm(replace(arm, config=resolve_data(replace(config, data=data))), device, state_file, show)
        write_atomic(path, json.dumps(asdict(trained)))
        state_file.unlink(missing_ok=True)
    progress.finish(arm, trained)
    return replace(trained, label=arm.label)


def _file_for(work: Path, name: str, *inputs: object) -> Path:
    return work / f"{name}-{digest(repr((VERSION, inputs)))[:12]}.json"


def _read[Stored](path: Path, kind: type[Stored]) -> Stored | None:
    """Return None if the file is missing or damaged, so that its work is done again."""
    try:
        return TypeAdapter(kind).validate_json(path.read_bytes())
    except FileNotFoundError, ValueError:
        return None
