"""Makes the paths in a run config absolute, because participants do not run in the folder of the command.

It also refuses output locations that would lose a run's results, such as the working directory of a Ray job.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Collection
from operator import attrgetter

from checkpoint.storage.urls import is_same_folder, local_path, writes_atomically
from checkpoint.storage.user_folders import absolute_path
from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.job_files import DELETED, ONLY_A_COPY, check_outside_job
from orchestrator.config.resolution import values_by_key
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.written_values import written_paths
from orchestrator.data.config import NAMED_SOURCES, PART, is_hub_name
from orchestrator.environment.output.shareable import shareable
from orchestrator.telemetry.config import is_task_name
from orchestrator.telemetry.sinks.mlflow_uri import SQLITE, mlflow_path
from sharding.local_config import LocalConfig
from sharding.pretrained.hub import is_folder

REPORT = ("telemetry.output", "telemetry.tensorboard", "telemetry.mlflow")
OF_A_RUN = (*REPORT, "checkpoint.url", "mesh.rendezvous", "limits.state_dir", "mesh.invitation_dir", "serve.keys_file")
"""The settings with places that must outlast a run."""
_REASONS = {"mesh.invitation_dir": "others can read", "serve.keys_file": ONLY_A_COPY}


def check_places(config: RunConfig, keys: Collection[str]) -> None:
    """Raise ConfigError if one of these settings of `OF_A_RUN` names a place that would not keep what a run needs."""
    for key in keys:
        place: str = attrgetter(key)(config)
        if key == "telemetry.output":
            place = place or "."
        if key == "telemetry.mlflow":
            place = mlflow_path(place) or ""
        check_outside_job(key, place, _REASONS.get(key, DELETED))
        if key == "checkpoint.url" and not writes_atomically(place):
            raise ConfigError(
                f"checkpoint.url={shareable(place)} is neither a folder nor a bucket, so a crash could leave half a "
                "file there. Name a mounted folder, or a URL with s3://, gs:// or az://."
            )
    if keys == OF_A_RUN:  # other commands start no extension
        for extension in CONFIG_EXTENSIONS.all():
            extension.check_places(config)


def check_protocols(config: RunConfig) -> None:
    """Raise ConfigError for a URL of a kind that fsspec does not know."""
    import fsspec

    for url in written_paths(values_by_key(config) | {"telemetry.mlflow": ""}):  # MLflow has kinds of its own
        protocol = url.partition("://")[0].rpartition("::")[2]
        if (
            local_path(url) is None
            and "://" in url
            and protocol not in (*fsspec.available_protocols(), *fsspec.registry)
        ):
            raise ConfigError(f"{shareable(url)} is a URL of an unknown kind: fsspec has no protocol {protocol!r}.")


def with_absolute_paths(config: RunConfig) -> RunConfig:
    """Return the config with all relative paths completed by the working directory. URLs stay as they are.

    Raises ValueError for a path that cannot be used.
    """
    data = config.data
    mesh = config.mesh
    limits = config.limits
    telemetry = config.telemetry
    checkpoint = config.checkpoint
    absolute = dataclasses.replace(
        config,
        model=dataclasses.replace(
            config.model,
            pretrained=_absolute_model(config.model.pretrained),
            adapter=_absolute_model(config.model.adapter),
            config=str(absolute_path(config.model.config, "model.config"))
            if os.path.exists(os.path.expanduser(config.model.config))
            else config.model.config,
        ),
        data=dataclasses.replace(
            data.with_sources(lambda entry: _absolute_corpus(entry.source)),
            tokenizer=data.tokenizer
            if data.tokenizer in ("bytes", "bpe") or is_hub_name(data.tokenizer)
            else absolute_url(data.tokenizer, "data.tokenizer"),
            validation=_absolute_corpus(data.validation),
            ordinary=list(map(_absolute_corpus, data.ordinary)),
            replay=_absolute_corpus(data.replay),
            chat_template=absolute_url(data.chat_template, "data.chat_template")
            if os.path.exists(os.path.expanduser(data.chat_template))
            else data.chat_template,
            cache=data.cache and absolute_folder(data.cache, "data.cache"),
        ),
        mesh=dataclasses.replace(
            mesh,
            invitation_dir=mesh.invitation_dir and absolute_folder(mesh.invitation_dir, "mesh.invitation_dir"),
            rendezvous=absolute_url(mesh.rendezvous, "mesh.rendezvous"),
        ),
        local=_absolute_offload(config.local),
        limits=dataclasses.replace(
            limits, state_dir=limits.state_dir and absolute_folder(limits.state_dir, "limits.state_dir")
        ),
        telemetry=dataclasses.replace(
            telemetry,
            output=absolute_folder(telemetry.output, "telemetry.output"),
            tensorboard=absolute_url(telemetry.tensorboard, "telemetry.tensorboard"),
            mlflow=_absolute_mlflow(telemetry.mlflow),
            eval_tasks=[task if is_task_name(task) else _absolute_corpus(task) for task in telemetry.eval_tasks],
        ),
        checkpoint=dataclasses.replace(
            checkpoint,
            url=absolute_url(checkpoint.url, "checkpoint.url"),
            resume=absolute_url(checkpoint.resume, "checkpoint.resume"),
        ),
    )
    for extension in CONFIG_EXTENSIONS.all():
        absolute = extension.with_absolute_paths(absolute)
    return with_one_spelling(absolute)


def with_one_spelling(config: RunConfig) -> RunConfig:
    """Return the config with `checkpoint.resume` spelled as `checkpoint.url`, if both name the same folder."""
    settings = config.checkpoint
    if settings.resume == settings.url or not is_same_folder(settings.resume, settings.url):
        return config
    return dataclasses.replace(config, checkpoint=dataclasses.replace(settings, resume=settings.url))


def _absolute_corpus(source: str) -> str:
    """Return `data.source` with an absolute path."""
    if (
        source in ("", *NAMED_SOURCES)
        or source.startswith(("hf:", PART, "file:///"))
        or (path := local_path(source)) is None
    ):
        return source
    return (
        path if os.path.isabs(path) else os.path.normpath(os.path.join(absolute_path(".", "working directory"), path))
    )


def _absolute_mlflow(uri: str) -> str:
    """Return `telemetry.mlflow` with an absolute path if it is a folder or a file of SQLite."""
    if not (path := mlflow_path(uri)):
        return uri
    absolute = str(absolute_path(path, "telemetry.mlflow"))
    return SQLITE + absolute if uri.startswith(SQLITE) else absolute


def _absolute_model(source: str) -> str:
    """Return `model.pretrained` with an absolute path if it is a folder."""
    return str(absolute_path(source, "model.pretrained")) if is_folder(source) else source


def _absolute_offload(local: LocalConfig) -> LocalConfig:
    """Return the devices' settings with absolute folders for optimizer state."""
    overrides = [
        dataclasses.replace(
            override, offload_dir=override.offload_dir and absolute_folder(override.offload_dir, "local.offload_dir")
        )
        for override in local.overrides
    ]
    folder = local.offload_dir and absolute_folder(local.offload_dir, "local.offload_dir")
    return dataclasses.replace(local, offload_dir=folder, overrides=overrides)


def absolute_folder(text: str, key: str) -> str:
    """Return the path of a folder that cannot be at a URL. Raises ConfigError for one."""
    if (path := local_path(text)) is None:
        raise ConfigError(f"{key}={text} is a URL. Name a folder of this machine.")
    return str(absolute_path(path, key))


def absolute_url(url: str, key: str) -> str:
    """Return a path or URL with an absolute path, also `file://x`."""
    if not url or url.startswith("file:///") or (path := local_path(url)) is None:
        return url
    return str(absolute_path(path, key))
