"""The runs that are compared, and what is measured of each.

Four stages train 32 microbatches of 512 tokens a step, at 1,200 tokens/s. Each link between two stages has 1 Mbit/s in
each direction and a round trip of 50 ms. An activation in bf16 then takes 4.7 times as long to send as to compute, as
between stages of an 8B model on graphics cards for games with 80 Mbit/s.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import groupby
from typing import Any, Final

from actors.transport.emulation.shaping import OVERHEAD
from orchestrator.config.loading import load
from orchestrator.environment.installation.run_configs import RUN_CONFIGS

STAGES: Final = 4
LINK_MBPS: Final = 1
TOKENS_PER_S: Final = 1200
COMMON = [
    "codec.name=transform",
    "consensus.check_share=0",
    "model.hidden_size=256",
    "model.num_layers=8",
    "model.num_heads=4",
    "model.num_kv_heads=2",
    "model.intermediate_size=704",
    f"layout.stages={STAGES}",
    "layout.replicas=1",
    "layout.max_model_share=1.0",
    "local.threads=1",
    "mesh.profile=wan",
    "train.schedule=zero-bubble",
    "train.num_microbatches=32",
    "train.microbatch_size=4",
    "train.seq_len=128",
    "train.validate_every=0",
    "train.local_snapshot_interval=0",
    f"emulate.tokens_per_s={TOKENS_PER_S}",
    "telemetry.wandb=disabled",
    "telemetry.progress=lines",
    "telemetry.ray_metrics=false",
]
ENDS = ", ".join(f"{{who: stage-{stage}, up_mbps: {LINK_MBPS}, down_mbps: {LINK_MBPS}}}" for stage in (0, STAGES - 1))
SHAPED = [
    f"emulate.up_mbps={2 * LINK_MBPS}",
    f"emulate.down_mbps={2 * LINK_MBPS}",
    "emulate.delay_ms=25",
    f"emulate.overrides=[{ENDS}]",
]
"""Stages between two others have two links."""
DENSE = ["codec.name=dense"]
RUNS: dict[str, list[str]] = {
    "unlimited": [*DENSE, "train.steps=4"],
    "unlimited, 1f1b": [*DENSE, "train.steps=4", "train.schedule=1f1b"],
    "transform": [*SHAPED, "train.steps=4"],
    "dense": [*SHAPED, *DENSE, "codec.dtype=bf16", "train.steps=3"],
}
"""Name -> settings."""
SUMMED = ("seconds", "work_seconds", "averaging_bytes")
HOME_CONFIG = RUN_CONFIGS / "mixed_homes.yaml"


def home_averaging() -> list[str]:
    """Return the `averaging` settings of the config that is shipped for homes."""
    settings = asdict(load(str(HOME_CONFIG)).averaging)
    # Stored results are named by these, so a new setting must not appear here by itself.
    names = ("interval", "bits", "outer_lr", "outer_momentum", "growth")
    return [f"averaging.{name}={settings[name]}" for name in names]


@dataclass(frozen=True)
class Round:
    """One decision, of one step or of several local steps."""

    steps: int
    seconds: float
    """From the decision before it."""
    averaging_s: float
    """The part after all microbatches were counted."""
    averaging_bytes: int
    """Sent by all replicas, with the headers of their messages."""


def rounds_of(steps: Sequence[Mapping[str, Any]]) -> list[Round]:
    """Return the rounds that the steps of a report belong to. The first lacks the time of its vote."""
    rounds: list[Round] = []
    before = None
    for _, group in groupby((one for one in steps if one["tokens"]), lambda one: one.get("round") or one["step"]):
        of_round = list(group)
        seconds, work_s, nbytes = (sum(one[name] for one in of_round) for name in SUMMED)
        decided = of_round[0]["time"]
        rounds.append(Round(len(of_round), seconds if before is None else decided - before, seconds - work_s, nbytes))
        before = decided
    return rounds


@dataclass(frozen=True)
class WanRun:
    """What was measured."""

    seconds: float
    """Mean duration of a step."""
    bytes_per_token: float
    """Bytes that a token sends over a boundary, both directions together."""
    step_tokens: float
    waited_s: float
    """Mean time of a step in which a participant's devices waited for tensors on their way."""

    @property
    def overlap(self) -> float:
        """Share of the time in which a link transfers that devices do not wait for."""
        transfer_s = self.step_tokens * self.bytes_per_token / 2 * 8 * OVERHEAD / (LINK_MBPS * 1e6)
        return 1 - self.waited_s / transfer_s
