"""`tessera data`: shows samples as the model gets them, with the tokens that count in the loss marked."""

from __future__ import annotations

import argparse
from dataclasses import replace

from rich.console import Console

from orchestrator.artifacts.export.sample_display import show_samples
from orchestrator.artifacts.export.text_stream import without_control_codes
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import NO_CORPUS
from orchestrator.data.samples.source import OpenTokens
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.preparation.data_preview import preview_lines
from orchestrator.run.preparation.resolve import resolve_data


def data_command(config: RunConfig, options: argparse.Namespace, console: Console) -> int:
    """Print what the start of a run says about its data, and its first samples. Raises ValueError."""
    if config.data.source == NO_CORPUS:
        raise ConfigError("data.source=none has no samples to show. Name the data.")
    if getattr(options, "preview", False):
        if options.json or options.validation:
            raise ConfigError("--preview shows the files of the training data. Leave --json and --validation out.")
        for data, _ in config.data.sources():
            for line in preview_lines(data, options.samples):
                console.print(without_control_codes(line))
        return 0
    config = resolve_data(config, PlainConsole(stderr=True) if options.json else console)
    # Packed rows do not see each other, and ordinary ones are not learned.
    source = OpenTokens(replace(config.data, packing=False, ordinary=[]), config.train)()
    found = source.description
    count = 2 * config.train.pairs if found.has_pairs else found.train_windows
    if options.validation:
        count = 2 * config.train.held_out_pairs if found.has_pairs else found.validation_windows
    if found.lesson is not None:  # it holds out little, and is scored on some of its own rows
        count = config.train.microbatch_size if options.validation else count
    count = min(count, options.samples * (1 + found.has_pairs))
    show_samples(source, count, console, held_out=options.validation, as_json=options.json)
    return 0
