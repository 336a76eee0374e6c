"""Logs to an MLflow server, or to a store of MLflow in a folder."""

from __future__ import annotations

import itertools
import json
import logging
import os
import re
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from orchestrator.telemetry.sinks.curves import Curves
from orchestrator.telemetry.sinks.figures import Figures, is_step
from orchestrator.telemetry.sinks.mlflow_uri import SQLITE, mlflow_path
from orchestrator.telemetry.sinks.tracker import TrackerSink

STORE = "mlflow.db"
MARK = "tessera.training"
"""The tag by which a resume finds its run."""
MAX_METRICS = 1000
MAX_PARAMS = 100
MAX_NAME = 250
MAX_VALUE = 6000
"""MLflow's limits for one request, and for the characters of a name and of a parameter."""
STATUSES = {"finished": "FINISHED", "failed": "FAILED", "stopped": "KILLED"}
VARIABLES = {
    "MLFLOW_DISABLE_TELEMETRY": "true",  # it would report to its makers, also with a store in a folder
    "MLFLOW_DISABLE_AGENT_HINT": "true",
    "MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT": "true",
    "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "1",  # the sink tries again itself, and tells the user meanwhile
}


class MlflowSink(TrackerSink):
    """Logs the figures as metrics and the settings as parameters. MLflow reads its credentials itself.

    MLflow cannot delete a point. So a step that is trained again has two, of which the newer one counts.
    """

    name = "MLflow"

    def __init__(
        self, uri: str, experiment: str, run_id: str, folder: Path, config: Mapping[str, Any], trains: bool = True
    ) -> None:
        for variable, value in VARIABLES.items():
            os.environ.setdefault(variable, value)
        path = mlflow_path(uri)
        if path is not None and not uri.startswith(SQLITE):
            path = os.path.join(path, STORE)
        self._store = None if path is None else Path(path).absolute()
        self._uri = uri if self._store is None else f"{SQLITE}{self._store}"
        self._experiment = experiment
        self._client: Any = None
        self._id = ""
        self._metrics: list[Any] = []
        self._last_step = -1
        self._timestamp_ms = 0
        super().__init__(run_id, folder, config, trains=trains, has_server=path is None)

    def _open_experiment(self) -> str:
        """Make the client, and return the experiment's id."""
        from mlflow import MlflowClient

        for library in ("mlflow", "alembic"):  # they announce each table that they create
            logging.getLogger(library).setLevel(logging.WARNING)
        artifacts = None
        if self._store is not None:
            self._store.parent.mkdir(parents=True, exist_ok=True)
            artifacts = (self._store.parent / "artifacts").as_uri()  # by default, they are in the working directory
        self._client = MlflowClient(self._uri)
        if (experiment := self._client.get_experiment_by_name(self._experiment)) is not None:
            return str(experiment.experiment_id)
        return str(self._client.create_experiment(self._experiment, artifacts))

    def _continued(self, remembered: Curves | None) -> Curves | None:
        experiment = self._open_experiment()
        if remembered is not None and self._find(experiment, f"attributes.run_id = '{remembered.id}'"):
            return remembered
        if (run := self._find(experiment, f"tags.`{MARK}` = '{self._mark}'")) is None:
            return None
        return Curves(run.info.run_id)

    def _find(self, experiment: str, condition: str) -> Any:
        """Return the newest run that meets a condition and is not deleted, or None."""
        return next(iter(self._client.search_runs([experiment], condition, max_results=1)), None)

    def _connect(self, earlier: Curves | None) -> Curves:
        experiment = self._open_experiment()
        self._metrics = []
        run = self._find(experiment, f"attributes.run_id = '{earlier.id}'") if earlier else None
        if earlier is None or run is None:
            run = self._client.create_run(experiment, tags={MARK: self._mark}, run_name=self._folder.name)
            # A deleted run's successor gets its steps from the journals.
            earlier = Curves(run.info.run_id, reports=earlier.reports if earlier else [])
            self._curves = earlier  # a failure below must not leave an empty run at each attempt
        else:
            self._client.update_run(earlier.id, status="RUNNING")
        self._id = earlier.id
        self._log_settings(run.data.params)
        return earlier

    def _log_settings(self, logged: Mapping[str, str]) -> None:
        """Log the settings. A parameter cannot change, so a resume's other value becomes a tag."""
        from mlflow.entities import Param, RunTag

        settings = dict(_flattened(self._settings))
        new = [Param(name, value) for name, value in settings.items() if name not in logged]
        changed = [RunTag(name, value) for name, value in settings.items() if logged.get(name, value) != value]
        for params in itertools.batched(new, MAX_PARAMS, strict=False):
            self._client.log_batch(self._id, params=params, synchronous=True)
        for tags in itertools.batched(changed, MAX_PARAMS, strict=False):
            self._client.log_batch(self._id, tags=tags, synchronous=True)

    def _write(self, figures: Figures, curves: Curves) -> None:
        from mlflow.entities import Metric

        step = figures["step"]
        if is_step(figures):
            if step <= self._last_step:  # the repeated step must be the newer one, also within a millisecond
                self._timestamp_ms += 1
            self._last_step = step
        self._timestamp_ms = max(self._timestamp_ms, int(time.time() * 1000))
        for name, value in figures.items():
            if isinstance(value, str):
                self._client.set_tag(self._id, _name(f"{name}/{step}"), value[:MAX_VALUE], synchronous=True)
            elif name != "step" and value is not None:
                self._metrics.append(Metric(_name(name), float(value), self._timestamp_ms, step))
        if len(self._metrics) >= MAX_METRICS:
            self._flush()

    def _flush(self) -> None:
        for metrics in itertools.batched(self._metrics, MAX_METRICS, strict=False):
            self._client.log_batch(self._id, metrics=metrics, synchronous=True)
        self._metrics = []

    def _finish(self, curves: Curves) -> None:
        if self._outcome in STATUSES:  # otherwise the run goes on without this process
            self._client.set_terminated(self._id, STATUSES[self._outcome])


def _flattened(settings: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield each setting's dotted name and its value as a text."""
    for name, value in settings.items():
        if isinstance(value, Mapping):
            yield from _flattened(value, f"{prefix}{name}.")
        else:
            text = value if isinstance(value, str) else json.dumps(value, default=str)
            yield _name(f"{prefix}{name}"), text[:MAX_VALUE]


def _name(name: str) -> str:
    """Return a name that MLflow takes. It has few signs, and is a relative path in normal form."""
    parts = re.sub(r"[^\w./ :-]", "_", name)[:MAX_NAME].split("/")
    return "/".join(re.sub(r"^\.+", "_", part) or "_" for part in parts)[:MAX_NAME]
