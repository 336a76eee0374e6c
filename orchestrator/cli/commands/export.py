"""`tessera export`: writes the model of a checkpoint as a folder for transformers."""

from __future__ import annotations

import argparse
import contextlib
import signal
import sys
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn

from orchestrator.artifacts.export.asking import Consent, RequestWritten
from orchestrator.artifacts.export.export import export_model
from orchestrator.artifacts.export.model_card import ONLY_CONVERTS, loader_of
from orchestrator.artifacts.export.new_folder import check_folder, local_folder
from orchestrator.artifacts.export.saved_model import SavedModel, with_saved_model
from orchestrator.artifacts.export.text_stream import without_control_codes
from orchestrator.artifacts.trustee.members import store_named
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.config.job_files import check_outside_job
from orchestrator.telemetry.format.text import count, size
from sharding.plan.frozen_sizes import ROUNDED


def export_command(options: argparse.Namespace, console: Console) -> int:
    """Export, and say how to load the result. Raises ValueError."""
    folder = local_folder(options.folder)
    check_outside_job("--request", options.request)
    check_folder(folder, overwrite=options.overwrite)

    def say(line: str) -> None:
        console.print(without_control_codes(line))

    def export(saved: SavedModel) -> None:
        columns = TextColumn("{task.description}"), BarColumn(), DownloadColumn(), TimeRemainingColumn()
        with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
            task = bar.add_task(f"Exporting step {saved.manifest.id.commit:,}", total=None)
            written = export_model(
                saved,
                folder,
                adapter=options.adapter,
                dtype=options.dtype,
                overwrite=options.overwrite,
                for_gguf=getattr(options, "for_gguf", False),
                shard_bytes=round(options.shard_gb * 1e9),
                progress=lambda done, total: bar.update(task, completed=done, total=total),
            )
        what = "adapter" if options.adapter else "merged model" if saved.model.lora_rank else "model"
        say(
            f"Wrote the {what} of step {saved.manifest.id.commit:,} to {folder}: {count(written.parameters)} "
            f"parameters in {written.dtype}, {size(written.nbytes)}."
        )
        if written.left_out:
            say(f"Of the base model's files, it leaves out {', '.join(written.left_out)}.")
        if saved.model.pretrained and saved.base is None:
            say("The base model was not found, so its licence and its settings are left out. --base names its folder.")
        if saved.model.frozen in ROUNDED and not saved.model.published_4bit:
            result = "It is merged into" if not options.adapter else "The line below puts it on"
            say(
                f"The adapter was trained on weights in {saved.model.frozen}. {result} the original ones, so the loss "
                "differs a little from that of the validation. `tessera eval` on the folder measures it."
            )
        loader = f"{'peft' if options.adapter else 'transformers'}.{loader_of(saved.model, adapter=options.adapter)}"
        trust = ", trust_remote_code=True" if saved.boundaries else ""
        say(
            ONLY_CONVERTS if written.only_converts else f"Load it with {loader}.from_pretrained({str(folder)!r}{trust})"
        )
        consent.finish(("adapter" if options.adapter else "model") if saved.model.lora_rank else "")

    request = Path(options.request).expanduser() if options.request else None
    consent = Consent([Path(one).expanduser() for one in options.approval], request, options.wait, say)
    consent.place = options.checkpoints
    consent.names_version = bool(getattr(options, "version", 0))
    with contextlib.suppress(ValueError, OSError):  # the damaged folder of another club must not stop an export
        for club in ClubFolder.all():
            if Path(store_named(options.checkpoints)).is_relative_to(club.folder) and club.notice.charters:
                consent.founder = club.notice.charters[0].host
    commit = consent.commit(options.checkpoints) if options.commit is None else options.commit
    before = signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # so that it cleans up
    try:
        with_saved_model(options.checkpoints, commit, options.base, export, say, consent.keys)
    except RequestWritten:
        return 0
    finally:
        signal.signal(signal.SIGTERM, before)
    return 0
