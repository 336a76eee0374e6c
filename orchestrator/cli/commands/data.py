"""`tessera data` shows samples as the model gets them, with the tokens that count in the loss marked."""

from __future__ import annotations

import argparse
import dataclasses
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group
from orchestrator.cli.shared_flags import (
    above_zero,
    add_config_arguments,
    read_config,
)
from orchestrator.environment.output.console import PlainConsole

if TYPE_CHECKING:
    from orchestrator.config.run_config import RunConfig

SHOWN = 3


def declare(commands: Commands) -> None:
    """Declare the command."""
    data = commands.add(
        "data",
        _data,
        "Show samples of a run's data, with the tokens that the model learns marked.",
        "tessera data --config finetune.yaml data.source=chats.jsonl",
        group=Group.PREPARATION,
    )
    add_config_arguments(data)
    data.add_argument(
        "--samples", type=above_zero(int), metavar="N", help=f"how many to show (default: {SHOWN}, or all of a step)"
    )
    data.add_argument(
        "--step", type=above_zero(int), metavar="N", help="show those of this step, with their files and rows"
    )
    data.add_argument(
        "--microbatch", type=above_zero(int), metavar="N", help="only this one of the step or the validation"
    )
    data.add_argument(
        "--run", metavar="FOLDER", help="follow the resumes, skips and changes of this output folder's run"
    )
    data.add_argument(
        "--preview", action="store_true", help="list the files and show some first documents, without tokenising"
    )
    data.add_argument("--validation", action="store_true", help="show held-out samples")
    data.add_argument("--json", action="store_true", help="print a line of JSON for each sample, with its token ids")


def _data(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.data.config import NO_CORPUS
    from tessera.dry_run import check_preparation, print_settings
    from tessera.own_parts import prepared

    config = read_config("data", options)
    if options.dry_run:
        check_preparation(config)
        return print_settings(config)
    config = prepared(config, places=())
    if config.data.source == NO_CORPUS:
        raise ValueError("data.source=none has no samples to show. Name the data.")
    if options.preview:
        _show_files(config, options, console)
    elif options.step or options.microbatch or options.run:
        _show_step(config, options, console)
    else:
        _show_samples(config, options, console)
    return 0


def _show_files(config: RunConfig, options: argparse.Namespace, console: Console) -> None:
    from orchestrator.artifacts.export.text_stream import without_control_codes
    from orchestrator.run.preparation.data_preview import preview_lines

    if options.json or options.validation:
        raise ValueError("--preview shows the files of the training data. Leave --json and --validation out.")
    if options.step or options.microbatch or options.run:
        raise ValueError("--preview does not know the steps. Leave --step, --microbatch and --run out.")
    for data, _ in config.data.sources():
        for line in preview_lines(data, options.samples or SHOWN):
            console.print(without_control_codes(line))


def _show_samples(config: RunConfig, options: argparse.Namespace, console: Console) -> None:
    """Print what the start of a run says about its data, and its first samples."""
    from orchestrator.artifacts.export.sample_display import show_samples
    from orchestrator.data.samples.source import OpenTokens
    from orchestrator.run.preparation.resolve import resolve_data

    config = resolve_data(config, PlainConsole(stderr=True) if options.json else console)
    # Show the rows unpacked, since packed rows do not attend to each other anyway. Leave out `data.ordinary`, whose
    # conversations only keep the model close to its base, and are not learned.
    source = OpenTokens(dataclasses.replace(config.data.unpacked(), ordinary=[]), config.train)()
    description = source.description
    count = 2 * config.train.pairs if description.has_pairs else description.train_windows
    if options.validation:
        count = 2 * config.train.held_out_pairs if description.has_pairs else description.validation_windows
    # A lesson (`train.objective=teach`) holds out little, and is scored on some of its own rows.
    if description.lesson is not None:
        count = config.train.microbatch_size if options.validation else count
    rows_per_sample = 2 if description.has_pairs else 1  # a preference pair has two rows
    count = min(count, (options.samples or SHOWN) * rows_per_sample)
    show_samples(source, range(count), console, held_out=options.validation, as_json=options.json)


def _show_step(config: RunConfig, options: argparse.Namespace, console: Console) -> None:
    """Print the samples of a step or of the validation, exactly as the run has them."""
    from checkpoint.storage.user_folders import absolute_path
    from orchestrator.artifacts.export.sample_display import show_samples
    from orchestrator.run.preparation.step_samples import step_rows

    if bool(options.step) == options.validation:
        raise ValueError("Name either a step with --step, or --validation.")
    run = absolute_path(options.run, "--run") if options.run else None
    rows = step_rows(config, run, options.step, PlainConsole(stderr=True) if options.json else console)
    if (options.microbatch or 0) > len(rows.microbatches):
        raise ValueError(f"--microbatch {options.microbatch} does not exist: there are {len(rows.microbatches)}.")
    microbatch_of = {
        sample: number
        for number, samples in enumerate(rows.microbatches, 1)
        if options.microbatch in (None, number)
        for sample in samples
    }
    show_samples(
        rows.configured,
        list(microbatch_of)[: options.samples],
        console,
        held_out=options.validation,
        as_json=options.json,
        source=rows.source,
        microbatch_of=microbatch_of,
    )
