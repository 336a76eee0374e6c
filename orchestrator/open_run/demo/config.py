"""The settings of `tessera open-demo`: the shipped open config on a small machine, and its exact control."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from importlib.util import find_spec

from orchestrator.config.loading import given_keys, load
from orchestrator.config.public import PublicConfig
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import EXAMPLE_SPEECHES
from orchestrator.data.corpus.speeches import PACKAGE
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.run.participants.names import run_name
from sharding.config import DENSE, AveragingConfig

CONFIG = RUN_CONFIGS / "open_small.yaml"
SETTINGS = (
    "layout.replicas=1",  # strangers are the further replicas
    "train.steps=128",
    "local.device=cpu",
    "emulate.allow=true",
    "emulate.tokens_per_s=1000",  # on a fast machine, the run would be over before the user has joined
    "telemetry.wandb=disabled",
    "telemetry.live_page=false",
    "public.max_contributors=6",
    "public.title='A small open run'",
    "public.description='A lab and its contributors train one model. In this demo, all of them are on one machine.'",
)
"""What differs from the shipped config. Model, codec, averaging, optimizer, checks and sealing stay as they are."""
ENGLISH = (
    f"data.source={EXAMPLE_SPEECHES}",
    "data.tokenizer=bpe",
    "data.vocab_size=2048",
    "public.data=The State of the Union addresses from 1950 to 1999",
)
WITHOUT_SPEECHES = ("public.data=The source code of Python's standard library",)
"""For an installation without the extra `quickstart`, which has the English text."""
_OWN_SETTINGS = (
    *("public.listen", "public.doors", "public.page", "public.url", "ray.address", "faults", "churn"),
    *("mesh.listen", "mesh.advertise", "mesh.invitation_dir", "mesh.profile"),
    *("checkpoint.url", "checkpoint.resume"),
)
"""The demo chooses these, so that it stays on this machine and leaves nothing behind."""


def load_open_demo(settings: Sequence[str]) -> RunConfig:
    """Return the lab's config with the user's settings, still without addresses. Raises ConfigError."""
    given = given_keys(None, settings)
    refused = sorted(given.intersection(_OWN_SETTINGS))
    if refused:
        raise ConfigError(f"{refused[0]} cannot be set in the demo. For a run of your own, start from open_small.yaml.")
    text: Sequence[str] = ENGLISH if find_spec(PACKAGE) else WITHOUT_SPEECHES
    if given & {"data.source", "data.mix"}:
        text = ()
    config = load(str(CONFIG), [*SETTINGS, *text, *settings])
    if not config.layout.reserved:
        raise ConfigError("The demo needs layout.reserved_stages: without them, a run is not open.")
    return dataclasses.replace(config, run_id=config.run_id or run_name())


def exact_control(config: RunConfig) -> RunConfig:
    """Return the same training without anything that saves bytes: no codec, local steps or rounding."""
    return dataclasses.replace(
        config,
        codec=DENSE,
        averaging=AveragingConfig(),
        public=PublicConfig(),
        layout=dataclasses.replace(config.layout, reserved_stages=[], holders=0),
        consensus=dataclasses.replace(config.consensus, check_share=0.0),
    )
