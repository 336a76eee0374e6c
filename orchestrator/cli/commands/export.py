"""`tessera export` writes the model of a checkpoint as a folder for transformers.

A *sealed* checkpoint is encrypted, and opens only if enough of its *trustees*, who hold shares of its keys, approve. A
`Consent` gathers their approvals before the export.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group, is_one_word
from orchestrator.cli.shared_flags import (
    above_zero,
    add_checkpoint_choice,
)
from sharding.extensions import Hook

if TYPE_CHECKING:
    from orchestrator.artifacts.export.export import Exported
    from orchestrator.artifacts.export.saved_model import SavedModel


_FOUNDER: Hook[Callable[[str], str | None]] = Hook("orchestrator", "operate.hooks", "founder_of")
"""Names the person who has begun the run that keeps these checkpoints, if it knows that run."""


def declare(commands: Commands) -> None:
    """Declare the command."""
    export = commands.add(
        "export",
        _export,
        "Write a trained model as a folder for transformers.",
        "tessera export outputs/checkpoints my-model",
        "tessera export outputs/checkpoints my-adapter --adapter",
        "tessera export s3://bucket/run my-model --commit 500 --dtype bf16",
        group=Group.FIRST,
    )
    add_checkpoint_choice(export)
    export.add_argument("folder", nargs="?", default="", metavar="FOLDER", help="new or empty folder")
    lora = export.add_mutually_exclusive_group()
    lora.add_argument("--merge", action="store_true", help="LoRA: add the adapter to the weights (default)")
    lora.add_argument("--adapter", action="store_true", help="LoRA: write only the adapter, for peft")
    export.add_argument(
        "--dtype",
        choices=("auto", "original", "fp32", "bf16", "fp16"),
        default="auto",
        help="type of the weights; original is the base model's (default: original if it loses nothing, else fp32)",
    )
    export.add_argument(
        "--shard-gb", type=above_zero(float), default=2.0, metavar="GB", help="size of a file at most (default: 2)"
    )
    export.add_argument(
        "--for-gguf",
        action="store_true",
        help="for llama.cpp's converter, if the model was trained with document masks",
    )
    export.add_argument("--overwrite", action="store_true", help="replace the model in a folder that is not empty")
    sealed = export.add_argument_group("sealed checkpoints", "Their trustees consent with `tessera trustee approve`.")
    sealed.add_argument(
        "--wait", type=above_zero(float), default=600.0, metavar="SECONDS", help="for approvals (default: 600)"
    )
    by_files = sealed.add_mutually_exclusive_group()
    by_files.add_argument("--withdraw", action="store_true", help="take back your open requests, and export nothing")
    by_files.add_argument("--request", default="", metavar="FILE", help="write the request to a file, and end")
    by_files.add_argument(
        "--approval", action="extend", nargs="+", default=[], metavar="FILE", help="files that trustees have sent back"
    )
    export.set_defaults(finish_parsing=_take_folder, names_version=False)


def _take_folder(options: argparse.Namespace, rest: list[str]) -> list[str]:
    """Take FOLDER from the leftover arguments, where argparse puts it if it follows an option, and require it."""
    if not options.folder and is_one_word(rest):
        options.folder = rest[0]
        return []
    if not options.folder and not options.withdraw:
        raise argparse.ArgumentTypeError("export needs a FOLDER")
    return rest


def _export(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.artifacts.export.new_folder import check_folder, check_writable, local_folder
    from orchestrator.artifacts.export.saved_model import with_saved_model
    from orchestrator.artifacts.export.text_stream import without_control_codes
    from orchestrator.artifacts.seals.consent import CONSENT, WITHDRAW_REQUESTS, Consent, RequestWritten
    from orchestrator.config.job_files import check_outside_job

    def notify(line: str) -> None:
        console.print(without_control_codes(line))

    def export(saved: SavedModel) -> None:
        written = _write(saved, folder, options, console)
        for line in _summary(saved, written, folder, is_adapter=options.adapter):
            notify(line)
        form = "adapter" if options.adapter else "model"
        consent.finish(form if saved.model.lora_rank else "")

    if options.withdraw:
        console.print(WITHDRAW_REQUESTS.require("--withdraw")(options.checkpoints))
        return 0
    folder = local_folder(options.folder)
    check_outside_job("--request", options.request)
    check_folder(folder, overwrite=options.overwrite)
    check_writable(folder)  # before the trustees are asked
    request = Path(options.request).expanduser() if options.request else None
    approvals = [Path(file).expanduser() for file in options.approval]
    consent = CONSENT.one_or(Consent)(approvals, request, options.wait, notify)
    consent.place = options.checkpoints
    consent.names_version = options.names_version
    for founder_of in _FOUNDER.all():
        consent.founder = founder_of(options.checkpoints) or consent.founder
    commit = consent.commit(options.checkpoints) if options.commit is None else options.commit
    # Turn SIGTERM into SystemExit, so that an interrupted export cleans up.
    previous_handler = signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        with contextlib.suppress(RequestWritten):  # with --request, the command ends once that file is written
            with_saved_model(options.checkpoints, commit, options.base, export, notify, consent.keys)
    finally:
        signal.signal(signal.SIGTERM, previous_handler)
    return 0


def _write(saved: SavedModel, folder: Path, options: argparse.Namespace, console: Console) -> Exported:
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn

    from orchestrator.artifacts.export.export import export_model

    columns = TextColumn("{task.description}"), BarColumn(), DownloadColumn(), TimeRemainingColumn()
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
        task = bar.add_task(f"Exporting step {saved.manifest.id.commit:,}", total=None)
        return export_model(
            saved,
            folder,
            adapter=options.adapter,
            dtype=options.dtype,
            overwrite=options.overwrite,
            for_gguf=options.for_gguf,
            shard_bytes=round(options.shard_gb * 1e9),
            progress=lambda done, total: bar.update(task, completed=done, total=total),
        )


def _summary(saved: SavedModel, written: Exported, folder: Path, *, is_adapter: bool) -> Iterator[str]:
    """Yield what was written, and how to load it."""
    from orchestrator.artifacts.export.model_card import ONLY_CONVERTS, loader_of
    from orchestrator.telemetry.format.text import count, size
    from sharding.plan.frozen_sizes import ROUNDED

    model = saved.model
    if is_adapter:
        what = "adapter"
    elif model.lora_rank:
        what = "merged model"
    else:
        what = "model"
    yield (
        f"Wrote the {what} of step {saved.manifest.id.commit:,} to {folder}: {count(written.parameters)} "
        f"parameters in {written.dtype}, {size(written.nbytes)}."
    )
    if written.left_out:
        yield f"Of the base model's files, it leaves out {', '.join(written.left_out)}."
    if model.pretrained and saved.base is None:
        yield "The base model was not found, so its licence and its settings are left out. --base names its folder."
    if model.frozen in ROUNDED and not model.published_4bit:
        result = "The line below puts it on" if is_adapter else "It is merged into"
        yield (
            f"The adapter was trained on weights in {model.frozen}. {result} the original ones, so the loss "
            "differs a little from that of the validation. `tessera eval` on the folder measures it."
        )
    if written.only_converts:
        yield ONLY_CONVERTS
        return
    library = "peft" if is_adapter else "transformers"
    trust = ", trust_remote_code=True" if saved.boundaries else ""
    yield f"Load it with {library}.{loader_of(model, adapter=is_adapter)}.from_pretrained({str(folder)!r}{trust})"
