"""Writes TensorBoard's event files, to a folder or an fsspec URL."""

from __future__ import annotations

import io
import itertools
import json
import posixpath
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from checkpoint.storage.urls import local_path, open_place
from orchestrator.telemetry.sinks.curves import Curves
from orchestrator.telemetry.sinks.figures import Figures, is_step
from orchestrator.telemetry.sinks.tracker import TrackerSink

EVENTS = "events.out.tfevents"
BUCKET_INTERVAL_S = 30.0
MAX_FILE_BYTES = 1 << 20
"""A bucket cannot append, so each flush uploads the whole file. Beyond this size, another one begins."""
MAX_NOTES = 100


class TensorBoardSink(TrackerSink):
    """Writes the curves into a folder below `place`, which has the name of the report's folder.

    TensorBoard's own writer is not used: it has a thread that prints its errors, and imports TensorFlow for its files.
    """

    name = "TensorBoard"

    def __init__(self, place: str, run_id: str, folder: Path, config: Mapping[str, Any], trains: bool = True) -> None:
        self._place = place
        self._files: Any = None
        self._path = ""
        self._buffer = io.BytesIO()
        """What the file lacks. In a bucket, it is the whole file."""
        self._has_news = False
        self._next_step: int | None = None
        """The step after the last one of this connection."""
        is_remote = local_path(place) is None
        if is_remote:
            self.flush_interval_s = BUCKET_INTERVAL_S
        super().__init__(run_id, folder, config, trains=trains, has_server=is_remote)

    def _continued(self, remembered: Curves | None) -> Curves | None:
        files, root = open_place(self._place)
        files.invalidate_cache()
        if remembered is not None and files.exists(f"{root}/{remembered.id}"):
            return remembered
        marked = []
        for name in self._run_names():
            if not files.exists(f"{root}/{name}"):
                break
            if any(path.endswith(self._mark) for path in files.ls(f"{root}/{name}", detail=False)):
                marked.append(name)
        return Curves(marked[-1]) if marked else None

    def _run_names(self) -> Iterator[str]:
        name = self._folder.name
        return itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))

    def _connect(self, earlier: Curves | None) -> Curves:
        self._files, root = open_place(self._place)
        self._files.invalidate_cache()
        curves = earlier or Curves(next(name for name in self._run_names() if not self._files.exists(f"{root}/{name}")))
        if not self._has_server:
            self._files.makedirs(f"{root}/{curves.id}", exist_ok=True)
        self._begin_file(f"{root}/{curves.id}")
        self._next_step = None
        return curves

    def _begin_file(self, folder: str) -> None:
        seconds, nanoseconds = divmod(time.time_ns(), 10**9)  # TensorBoard reads files in the order of their names
        self._path = f"{folder}/{EVENTS}.{seconds:010d}.{nanoseconds:09d}.{self._mark}"
        self._buffer = io.BytesIO()
        self._add_event(file_version="brain.Event:2")

    def _write(self, figures: Figures, curves: Curves) -> None:
        step = figures["step"]
        is_trained = is_step(figures) and "tokens" in figures
        if is_trained:
            if self._next_step is None or step < self._next_step:
                figures = self._restart_at(step, curves) | figures
            self._next_step = step + 1
        else:
            curves.notes = [*curves.notes, figures][-MAX_NOTES:]
        values = [_value(name, value) for name, value in figures.items() if name != "step" and value is not None]
        self._add_event(step=step, summary={"value": values})
        if self._buffer.tell() > MAX_FILE_BYTES:
            self._flush()

    def _restart_at(self, step: int, curves: Curves) -> Figures:
        """Let readers drop all figures from this step on. Return those of them that were measured before the step."""
        self._add_event(step=step, session_log={"status": "START"})
        curves.notes = [note for note in curves.notes if note["step"] <= step]
        kept = {name: value for note in curves.notes if note["step"] == step for name, value in note.items()}
        if self._next_step is None:
            kept["settings"] = f"```\n{json.dumps(self._settings, indent=2, ensure_ascii=False, default=str)}\n```"
        return kept

    def _add_event(self, **fields: Any) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.summary.writer.record_writer import RecordWriter

        RecordWriter(self._buffer).write(Event(wall_time=time.time(), **fields).SerializeToString())
        self._has_news = True

    def _flush(self) -> None:
        if not self._has_news:
            return
        self._has_news = False
        if self._has_server:
            self._files.pipe_file(self._path, self._buffer.getvalue())
            if self._buffer.tell() > MAX_FILE_BYTES:
                self._begin_file(posixpath.dirname(self._path))
        else:
            with self._files.open(self._path, "ab") as file:
                file.write(self._buffer.getvalue())
            self._buffer = io.BytesIO()

    def _finish(self, curves: Curves) -> None:
        """Do nothing: an event file has no end."""


def _value(name: str, value: float | str) -> dict[str, Any]:
    """Return the fields of a `Summary.Value`."""
    if not isinstance(value, str):
        return {"tag": name, "simple_value": value}
    text = {"dtype": "DT_STRING", "string_val": [value.encode(errors="replace")]}
    return {"tag": name, "tensor": text, "metadata": {"plugin_data": {"plugin_name": "text"}}}
