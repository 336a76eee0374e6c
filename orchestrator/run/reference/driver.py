"""Drives a training run in one process, which writes the same kind of report as any other.

This is `tessera reference`. It trains the same model on the same samples without a mesh, so that a run's losses can be
compared with it. `training.py` has the loop, and `local_steps.py` the variant with local steps. With `--routes`, it
repeats a finished run's routes and changed settings (its *steering*).
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import cast

from rich.console import Console

from actors.interface.token_source import SteerableOpener
from actors.run_events.base import RunEvent
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.source import tokens_opener
from orchestrator.environment.output.standard_streams import others_write_to, write_in_background
from orchestrator.run.checkpoints.final_checkpoint import say_model
from orchestrator.run.ending.errors import EXIT_CODES, SourceError, StopRequestedError
from orchestrator.run.participants.report import (
    LIBRARY_LOG,
    Watch,
    check_report_folder,
    open_telemetry,
    report_folder,
    show_report,
    show_scores,
)
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.run.reference.live_source import REFERENCE_SOURCE, SourceEndedError
from orchestrator.run.reference.local_steps import run_local_steps
from orchestrator.run.reference.routes import RoundRoutes, recorded_routes, recorded_steering, regular_routes
from orchestrator.run.reference.training import ReferenceStep, Steered, run_reference
from orchestrator.telemetry.driver_outputs import add_driver_outputs
from orchestrator.telemetry.telemetry import Telemetry
from sharding.limits import allowed_cores
from sharding.plan.steering import Steering


class _NotFiniteError(ArithmeticError):
    """The loss is not finite, so no later step could learn anything."""


def check_reference(config: RunConfig) -> None:
    """Raise ConfigError for a setting that one process does not take."""
    if config.checkpoint.resume:
        raise ConfigError(
            "checkpoint.resume: `tessera reference` trains from the beginning. Empty it with `checkpoint.resume=`."
        )


def run_reference_command(
    config: RunConfig, command_line: str, console: Console, watch: Watch | None = None, routes: str = ""
) -> int:
    """Train in this process with all cores, write the report, and return the exit code.

    routes: the output folder of a run whose routes, rounds and changed settings are followed; empty for none.

    Raises ValueError for a config that cannot be used.
    """
    check_reference(config)
    news: list[RunEvent] = []
    config = resolve_config(config, console, news.append)
    steering = recorded_steering(routes, config) if routes else config.steering
    # Without local steps routes do not matter, so `--routes` is then only good for the run's changed settings. If it
    # has none either, `recorded_routes` raises an error that says so.
    has_routes = routes and (config.averaging.has_local_steps or not steering)
    rounds = recorded_routes(routes, config, steering) if has_routes else regular_routes(config)
    if config.averaging.flowing and config.averaging.has_local_steps and not routes:
        console.print("Without --routes, rounds do not flow here: every microbatch counts, and no part is clipped.")
    folder = report_folder(config, "-reference")
    check_report_folder(folder)
    write_in_background(console)
    with others_write_to(folder / LIBRARY_LOG):
        telemetry = open_telemetry(config, folder, command_line, console, add_outputs=add_driver_outputs)
        if watch is not None:
            watch(config, folder, telemetry)
        for event in news:
            telemetry.report(event)
        outcome = _train(config, rounds, telemetry, steering)
    complete = show_report(telemetry, folder, console)
    show_scores(config, folder, console)
    say_model(console, "A reference computes the losses to compare a run with. `tessera simulate` trains the model.")
    return int(not complete) if outcome == "finished" else EXIT_CODES[outcome]


def _train(config: RunConfig, rounds: Iterable[RoundRoutes], telemetry: Telemetry, steering: Steering) -> str:
    """Train, report each step to the telemetry, and return `finished`, `stopped` or `failed`."""
    outcome = "failed"
    failure = ""
    live = REFERENCE_SOURCE.require("A live source")(config) if config.data.is_live else None

    def on_step(step: ReferenceStep) -> None:
        if step.check is not None:
            telemetry.report(step.check)
        if step.loss is not None and not math.isfinite(step.loss):
            raise _NotFiniteError(
                f"The loss of step {step.step + 1} is not finite. `tessera data --step {step.step + 1}` with the same "
                "settings shows its samples, and `tessera simulate` finds the sample and the layer."
            )
        telemetry.commit(_commit_record(step))
        if telemetry.stop_requested and step.loss is not None:
            raise StopRequestedError

    try:
        opener = cast(SteerableOpener, tokens_opener(config.data, config.train, FirstSample()))
        tokens = live or opener()
        assert tokens is not None, "the data were read before"
        steered = Steered(steering, opener) if steering else None
        if config.averaging.has_local_steps:
            run_local_steps(config, rounds, tokens, on_step, _threads(config), steered)
        else:
            run_reference(
                config.model,
                config.optimizer,
                config.train,
                tokens,
                on_step=on_step,
                threads=_threads(config),
                stages=config.layout.stages,
                layers_per_stage=config.layout.layers_per_stage,
                codec=config.codec,
                activation_checkpointing=config.local.recomputes,
                averaging=config.averaging,
                steered=steered,
                before_step=live.before_step if live else lambda whole, step: None,
            )
        outcome = "finished"
    except SourceEndedError:
        outcome = "finished"
    except _NotFiniteError as error:
        failure = str(error)
    except SourceError as error:
        failure = str(error)
        if error.__cause__ is not None:  # raise the source's own error, as for any other custom part
            raise error.__cause__ from None
    except KeyboardInterrupt:
        outcome = "stopped"
    finally:
        if live is not None:
            live.close()
        telemetry.finish(outcome, failure)
    return outcome


def _commit_record(step: ReferenceStep) -> CommitRecord:
    """Return a step as the record of a commit without participants.

    The *closing* step after the last one only validates. It has no loss, and does not advance the commit.
    """
    return CommitRecord(
        step=step.step,
        commit=step.step if step.loss is None else step.step + 1,
        loss=step.loss,
        grad_norm=step.grad_norm,
        clip_factor=1.0,
        lr=step.lr,
        tokens=step.tokens,
        seconds=step.seconds,
        validation_loss=step.validation_loss,
        leader="",
        counted={},
        hashes={},
        throughput={},
        boundary_bytes={},
        averaging_bytes=0,
        control_bytes=0,
        set_losses=step.set_losses,
        dropped_tokens=step.dropped_tokens,
        max_attention_logit=step.max_attention_logit,
        metrics=step.metrics,
        tally=step.tally,
        validation_tally=step.validation_tally,
    )


def _threads(config: RunConfig) -> int:
    """Return the number of cores, or 1 for tensors so small that more threads would only wait for each other."""
    if config.train.microbatch_size * config.train.seq_len * config.model.hidden_size < 2**15:
        return 1
    return allowed_cores()
