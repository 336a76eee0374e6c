"""`tessera plan` predicts the speed of a run, and `tessera trial` what its settings learn."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group
from orchestrator.cli.shared_flags import (
    above_zero,
    add_config_arguments,
    read_config,
)


def declare(commands: Commands) -> None:
    """Declare the commands."""
    _declare_plan(commands)
    _declare_trial(commands)


def _declare_plan(commands: Commands) -> None:
    plan = commands.add(
        "plan",
        _plan,
        "Predict the speed of a run, and search for the best layout for its participants.",
        "tessera plan --config my-runs/quickstart.yaml",
        "tessera plan --config run.yaml --participants participants.yaml --tokens 1e9",
        group=Group.PREPARATION,
    )
    add_config_arguments(plan)
    plan.add_argument(
        "--participants",
        default="",
        metavar="FILE",
        help="YAML file with the participants' speeds and connections (default: those that the config emulates)",
    )
    plan.add_argument("--tokens", type=float, default=0.0, metavar="N", help="tokens to train (default: as configured)")
    plan.add_argument("--trial", default="", metavar="FOLDER", help="use the results of your `tessera trial`, not ours")
    plan.add_argument("--fastest", action="store_true", help="rank by tokens/s, and not by the time to a loss")
    plan.add_argument("--json", action="store_true", help="print JSON")


def _plan(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.config.loading import given_keys
    from orchestrator.planning.text.terminal import show_plan
    from orchestrator.planning.trial.prices import with_trial
    from tessera.dry_run import print_settings
    from tessera.own_parts import for_planning, with_parts

    config = read_config("plan", options)
    if options.dry_run:
        with_parts(config)
        return print_settings(config)
    return show_plan(
        with_trial(for_planning(config), options.trial),
        options.participants,
        options.tokens,
        as_json=options.json,
        console=console,
        arguments=options.set,
        given=given_keys(options.config, options.set),
        fastest=options.fastest,
    )


def _declare_trial(commands: Commands) -> None:
    trial = commands.add(
        "trial",
        _trial,
        "Train a run's settings at a small size, and compare what they learn with exact training.",
        "tessera trial --config my-runs/open_3b.yaml data.source=my-texts/ --minutes 60",
        "tessera trial --config my-runs/open_3b.yaml data.source=my-texts/ --candidate averaging.interval=16",
        group=Group.PREPARATION,
    )
    add_config_arguments(trial)
    number = above_zero(int)
    size = trial.add_mutually_exclusive_group()
    size.add_argument(
        "--minutes", type=above_zero(float), default=60.0, metavar="N", help="the time that it may take (default: 60)"
    )
    size.add_argument(
        "--width", type=number, default=0, metavar="N", help="the small model's width, however long it takes"
    )
    trial.add_argument(
        "--stages",
        type=number,
        default=0,
        metavar="N",
        help="its stages (default: as many of the run's as suit its width)",
    )
    trial.add_argument(
        "--replicas",
        type=number,
        default=0,
        metavar="N",
        help="the replicas of each stage (default: as many as the run has with its contributors)",
    )
    trial.add_argument(
        "--candidate",
        action="append",
        nargs="+",
        default=[],
        metavar="KEY=VALUE",
        help="also try these settings of the codec, the optimizer or the averaging; repeat it for each candidate",
    )
    trial.add_argument(
        "--frozen", action="store_true", help="check the trial itself, with a model whose early stages never learn"
    )
    trial.add_argument(
        "--out", default="", metavar="FOLDER", help="for its work and results (default: outputs/RUN-trial)"
    )


def _trial(options: argparse.Namespace, console: Console) -> int:
    from checkpoint.storage.urls import local_path
    from checkpoint.storage.user_folders import absolute_path
    from orchestrator.config.job_files import check_outside_job
    from orchestrator.config.loading import load
    from orchestrator.planning.trial.arms import check_can_try
    from orchestrator.planning.trial.candidates import Candidate, candidate_settings
    from orchestrator.planning.trial.runner import TrialOptions, run_trial
    from tessera.dry_run import check_preparation, print_settings
    from tessera.own_parts import prepared, with_parts

    config = read_config("trial", options)
    chosen = TrialOptions(options.minutes, options.width, options.stages, options.replicas, options.frozen)
    out = options.out or f"{config.telemetry.output}/{config.run_id or 'run'}-trial"
    if local_path(out) is None:
        raise ValueError(f"--out must be a folder of this machine, and {out} is a URL.")
    folder = absolute_path(out, "--out")
    check_outside_job("--out", out)
    others = [
        Candidate(with_parts(load(options.config, [*options.set, *settings])), settings)
        for settings in map(candidate_settings, options.candidate)
    ]
    if options.dry_run:
        for candidate in (check_preparation(config), *(other.config for other in others)):
            check_can_try(candidate)
        return print_settings(config)
    run_trial(prepared(config, places=()), chosen, folder, console, others)
    return 0
