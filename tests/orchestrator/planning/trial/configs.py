"""A shipped config and a short text, for trainings of a few steps."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from orchestrator.config.custom_codec import with_custom_codec
from orchestrator.config.loading import load
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.planning.trial.arms import arms_of
from orchestrator.planning.trial.scale import Scale
from orchestrator.run.preparation.resolve import resolve_data
from tessera.own_parts import with_parts

CONFIG = str(RUN_CONFIGS / "open_3b.yaml")
TEXT = Path(__file__).parents[3] / "releases" / "54b2d36e" / "corpus.txt"
DATA = [f"data.source={TEXT}"]


def rounds_config(folder, *settings, replicas=3, waves=2):
    run = load(
        CONFIG, ["codec.name=dense", "averaging.interval=3", "averaging.growth=0", "averaging.bits=32", *settings]
    )
    scale = Scale(32, layers=3, stages=3, replicas=replicas, vocab_size=256, seq_len=16, rows=4 * replicas, steps=6)
    config = arms_of(with_parts(run), scale)[-1].config
    train = replace(config.train, num_microbatches=waves * replicas, microbatch_size=4 // waves)
    data = load(None, [*DATA, f"data.cache={folder}"]).data
    return with_custom_codec(resolve_data(replace(config, train=train, data=data)))
