"""Carries out `tessera tokenize`: writes a corpus as token shards, and prints the command that trains on them.

The work runs in this process, or as tasks of a Ray cluster. A terminal shows a progress bar, and a log gets lines.
"""

from __future__ import annotations

import os
import shlex
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace

from rich import progress
from rich.console import Console

from checkpoint.storage.urls import local_path
from checkpoint.storage.user_folders import absolute_path
from orchestrator.artifacts.export.text_stream import without_control_codes
from orchestrator.config.run_config import RunConfig
from orchestrator.data.stored.shard_writer import COPYING, Progress, ThisProcess, Workers, Written, write_shards
from orchestrator.run.local.ray_job import submission_id
from orchestrator.run.preparation.data_summary import reading_lines
from orchestrator.telemetry.format.text import count, size

LINE_BYTES = 10**8
"""The bytes of text, between two lines of progress in a log."""
_BAR_CELLS = 20


def tokenize(config: RunConfig, url: str, console: Console) -> None:
    """Write the config's `data.source` as shards at `url`, and show the progress. Raises ValueError."""

    def notify(line: str) -> None:
        console.print(without_control_codes(line))

    path = local_path(url)
    columns = progress.BarColumn(), progress.TaskProgressColumn(), progress.TimeRemainingColumn()
    text = progress.TextColumn("{task.description}")
    logged = Progress("")
    try:
        bar = progress.Progress(text, *columns, console=console, transient=True, disable=not console.is_terminal)
        data = replace(config.data, left_out=[config.data.validation] if config.data.validation else [])
        if data.tokenizer == "bytes":  # token ids may come without a tokenizer
            data = replace(data, num_ids=data.num_ids or config.model.vocab_size)
        with _workers(config) as workers, bar:
            if not isinstance(workers, ThisProcess):
                notify(f"Running as tasks of a Ray cluster with {workers.count:,} CPU{'s' * (workers.count != 1)}.")
            task = bar.add_task("Opening", total=None)

            def show(current: Progress) -> None:
                nonlocal logged
                line = (
                    f"{current.doing}: {current.documents:,} documents, {size(current.bytes)}"
                    if current.bytes
                    else current.doing
                )
                bar.update(task, description=line, completed=current.share, total=None if current.share is None else 1)
                if not console.is_terminal and (current.doing != logged.doing or _is_due(current, logged)):
                    notify(f"{current.doing} ..." if current.doing != logged.doing else _text_bar(current.share) + line)
                    logged = current

            written = write_shards(
                data, url if path is None else str(absolute_path(path, "URL")), show, workers=workers
            )
    except KeyboardInterrupt:
        notify("Interrupted. The same command goes on, and keeps what is finished.")
        raise
    record = written.shards.record
    if not written.was_complete:
        for line in reading_lines(written.notes, data.source, record.tokens):
            notify(line)
    notify(_result(written, url))
    notify(f"Train on them with: tessera simulate {shlex.quote(f'data.source={url}')}")


def _workers(config: RunConfig) -> AbstractContextManager[Workers]:
    """Return the cluster of `ray.address`, or that of the Ray job; without one, this process."""
    address = config.ray.address or (submission_id() and os.environ.get("RAY_ADDRESS"))
    if not address:
        return nullcontext(ThisProcess())
    from orchestrator.run.cluster.ray_workers import ray_workers  # it imports Ray

    return ray_workers(address, "ray.address" if config.ray.address else "RAY_ADDRESS")


def _is_due(current: Progress, logged: Progress) -> bool:
    """Whether a log gets another line: for each percent of a large corpus, or by bytes if its size is not known."""
    if current.share is None or logged.share is None:
        return current.bytes >= logged.bytes + LINE_BYTES
    return (current.bytes >= LINE_BYTES or current.doing == COPYING) and int(100 * current.share) > int(
        100 * logged.share
    )


def _text_bar(share: float | None) -> str:
    return "" if share is None else f"[{'#' * int(_BAR_CELLS * share):{_BAR_CELLS}}] {int(100 * share):3} % "


def _result(written: Written, url: str) -> str:
    """Return the sentence that says what was written."""
    record = written.shards.record
    shards = len(written.shards.manifest.shards)
    kind = "conversation" if record.conversations else "document"
    what = f"{count(record.tokens)} tokens in {shards:,} shard{'s' * (shards != 1)}"
    if not record.has_given_ids:
        what = f"{record.documents:,} {kind}{'s' * (record.documents != 1)}, {size(record.bytes)}, as {what}"
    if written.was_complete:
        return f"Nothing to do: {url} has {what}."
    earlier = f" ({written.kept:,} from an earlier attempt)" if written.kept else ""
    return f"Wrote {what}{earlier} to {url}, with a vocabulary of {record.vocab_size:,}."
