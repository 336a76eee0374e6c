"""Refuses, before a run, a tracker that could never be written to."""

from __future__ import annotations

import os
from importlib.metadata import entry_points
from importlib.util import find_spec

from checkpoint.storage.urls import local_path, open_place
from orchestrator.environment.output.shareable import shareable
from orchestrator.telemetry.config import TelemetrySettings
from orchestrator.telemetry.sinks.mlflow_uri import mlflow_path

MLFLOW_SERVERS = ("http", "https", "databricks", "databricks-uc")
MLFLOW_DATABASES = ("sqlite", "postgresql", "mysql", "mssql")


def check_trackers(settings: TelemetrySettings) -> None:
    """Raise ValueError if a tracker lacks its package or names an unusable place. No server is asked."""
    if settings.tensorboard:
        _check_installed("tensorboard", "tensorboard")
        _check_tensorboard(settings.tensorboard)
    if settings.mlflow:
        _check_installed("mlflow", "mlflow")
        _check_mlflow(settings.mlflow)
        if not settings.mlflow_experiment:
            raise ValueError("telemetry.mlflow_experiment must not be empty.")


def _check_tensorboard(place: str) -> None:
    if (path := local_path(place)) is not None:
        _check_folder("tensorboard", path)
        return
    try:
        open_place(place)
    except (ImportError, ValueError) as error:
        raise ValueError(f"telemetry.tensorboard={shareable(place)} cannot be opened: {error}") from None


def _check_mlflow(uri: str) -> None:
    scheme = uri.partition("://")[0].partition("+")[0]
    path = mlflow_path(uri)
    if path is not None or scheme in MLFLOW_DATABASES:
        _check_installed("mlflow", "sqlalchemy", "alembic")
    elif scheme not in (*MLFLOW_SERVERS, *entry_points(group="mlflow.tracking_store").names):
        raise ValueError(f"telemetry.mlflow={shareable(uri)} is neither a folder, nor a server or database of MLflow.")
    if path is not None:
        _check_folder("mlflow", os.path.dirname(path) if scheme == "sqlite" else path)


def _check_installed(extra: str, *packages: str) -> None:
    for package in packages:
        if find_spec(package) is None:
            raise ValueError(f"telemetry.{extra} needs the package {package}: install the extra `{extra}`.")


def _check_folder(setting: str, path: str) -> None:
    existing = os.path.abspath(path)
    while not os.path.lexists(existing):
        existing = os.path.dirname(existing)
    if not (os.path.isdir(existing) and os.access(existing, os.W_OK)):
        raise ValueError(f"telemetry.{setting} cannot be written: {existing} is not a folder that you may write to.")
