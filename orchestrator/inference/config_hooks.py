"""Checks the settings of a run that answers requests."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from actors.run_events.settings import SettingNotApplied
from orchestrator.config.block_checks import check_any_length
from orchestrator.config.extension import ConfigExtension, if_given, kind_of_run
from orchestrator.config.local_checks import variants
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.settings import user_settings
from orchestrator.environment.output.shareable import shareable
from sharding.local_config import TRAINING_SPLITS

KEPT_FOR_SERVING = ("serve.chat_tokens", "serve.draft_model")
"""A training run's config has these for the time when its model is served."""
OF_TRAINING = (
    *("optimizer.", "averaging.", "data.source", "data.mix", "layout.holders"),
    *("train.steps", "train.epochs", "train.on_stage_lost"),
)


class ServingSettings(ConfigExtension):
    """See `ConfigExtension` for when each method is called."""

    def check(self, config: RunConfig) -> None:
        """Refuse a model that the stages cannot generate with, and settings that only a training run has a use for."""
        serve = config.serve
        if 0 < (limit := config.model.position_limit) < serve.max_context:
            raise ConfigError(
                f"serve.max_context={serve.max_context}, but the model's table of positions has room for {limit} "
                "tokens. Leave it out."
            )
        if not serve.only:
            return
        if config.checkpoint.url:
            raise ConfigError("A run with serve.only writes no checkpoints. Start it with `tessera serve`.")
        for key, local in variants(config.local).items():
            for name in TRAINING_SPLITS:
                if (ranks := getattr(local, name)) > 1:
                    raise ConfigError(
                        f"{key}.{name}={ranks} has no use without training. Use {key}.tensor_parallel, or more "
                        "replicas."
                    )

    def defaults(self, config: RunConfig) -> Mapping[str, object]:
        """On one's own cluster, tasks score checkpoints, unless the stages answer anyway and can give scores."""
        site = config.site
        is_own = site.starts_all and site.trains and not (config.mesh.hosted or kind_of_run(config).admits_members)
        asks_stages = config.checkpoint.is_sealed or (config.serve.while_training and config.model.lora_rank)
        if config.telemetry.eval_tasks and is_own and not asks_stages:
            return {"checkpoint.evaluated_every": config.telemetry.eval_every}
        return {}

    def check_block(self, config: RunConfig, block: str) -> None:
        """A prompt may have any length."""
        if config.serve.answers:
            check_any_length(config, block, "Serving")

    def check_codec_ends(self, config: RunConfig, has_ends: str) -> None:
        """The stages do not run those layers when they generate."""
        if config.serve.answers:
            raise ConfigError(f"{has_ends}, so this model cannot be served. `tessera generate` runs it.")

    def needs_processes(self, config: RunConfig) -> Iterator[tuple[str, str]]:
        """The gateway and the evaluations live in the driver's process, or beside it."""
        if config.serve.answers:
            yield "serve.only" if config.serve.only else "serve.while_training", "answer requests"
        if config.telemetry.eval_tasks:
            yield "telemetry.eval_tasks", "evaluate while it trains"

    def length_switch_notes(self, config: RunConfig, why: str) -> Iterator[str]:
        """Answers end at the switch."""
        switch = config.model.length_switch
        assert switch is not None
        wanted = config.serve.max_context or max(config.model.max_positions, config.train.seq_len)
        if config.serve.answers and wanted > switch.length:
            yield (
                f"{why}, which the caches of stages cannot follow. So a prompt and its answer may have "
                f"{switch.length:,} tokens together; `tessera generate` and `tessera eval` without --run take longer "
                "ones."
            )

    def lost_without_driver(self, config: RunConfig) -> Iterator[str]:
        """The driver starts the evaluations, and has the gateway."""
        if config.telemetry.eval_tasks:
            yield "no evaluation runs"
        if config.serve.answers:
            yield "its API does not answer"

    def unused_settings(self, config: RunConfig) -> Iterator[SettingNotApplied]:
        """A club serves its model after the training, so there the section `serve` always has a use."""
        serve = config.serve
        if not (serve.answers or config.mesh.hosted):
            told_apart = (*KEPT_FOR_SERVING, "serve.lan")
            keys = [key for key in user_settings() if key.startswith("serve.") and key not in told_apart]
            yield from if_given(config, "this run answers no requests without serve.while_training=true", *keys)
            return
        window = config.model.sliding_window
        if 0 < window < serve.max_context:
            reason = "the model attends only to this many tokens"
            yield SettingNotApplied.of("serve.max_context", serve.max_context, reason, window)
        if not serve.max_drafts and serve.draft_model != "auto":
            yield from if_given(config, "serve.max_drafts=0 makes no drafts", "serve.draft_model")
        if not (serve.only or config.mesh.hosted):
            yield from if_given(config, "a shard that also trains has local.threads", "serve.threads")


def unused_in_serving(arguments: Mapping[str, object]) -> Iterator[SettingNotApplied]:
    """Yield the arguments of `tessera serve` that are about training. Its config files may be the training's."""
    for key, value in arguments.items():
        if key.startswith("codec."):
            yield SettingNotApplied.of(key, value, "serve.codec says how the activations of answers travel")
        elif key.startswith(OF_TRAINING):
            yield SettingNotApplied.of(key, shareable(value), "`tessera serve` does not train")


EXTENSION = ServingSettings()
