"""The sizes of the study, and the ways of training that it compares. Does not import torch."""

from __future__ import annotations

from dataclasses import dataclass

from benchmarks.wan.wan_run import DENSE, HOME_CONFIG, STAGES, home_averaging
from orchestrator.config.loading import load


@dataclass(frozen=True)
class Size:
    """What all trainings of a study have in common."""

    width: int
    sequences: int
    """The sequences of a step, at all replicas together."""
    seq_len: int = 64
    steps: int = 1091
    """Rounds have their full 32 steps from step 515 on, so this gives 18 full rounds."""
    vocab_size: int = 4096
    held_out: int = 256
    """The sequences of a validation."""
    validate_every: int = 144
    """About so many steps lie between two validations."""
    seeds: tuple[int, ...] = (1, 2)

    @property
    def name(self) -> str:
        """The name of the study's folder."""
        return f"sotu-width-{self.width}-{self.steps}-steps"


SMALL = Size(width=128, sequences=8)
FULL = Size(width=256, sequences=16, seq_len=128)
"""The smallest width at which `transform` is the default, for most of one pass over the text."""


@dataclass(frozen=True)
class Arm:
    """One way to train. Arms with the same seed begin with the same weights, and read the same tokens in each step."""

    name: str
    changes: tuple[str, ...] = ()
    """How its settings differ from those that are shipped for homes."""
    frozen: bool = False
    """Whether only the last stage learns."""
    all_ids: bool = False
    """Whether the codec has a prediction for every token id. Runs have no setting for that."""

    def mesh_settings(self) -> list[str]:
        """Return the settings of replicas, codec and averaging, which decide both its loss and its time.

        The controls get the `optimizer.beta2` of homes too, because it also lowers their loss.
        """
        home = load(str(HOME_CONFIG))
        codec = ["codec.name=transform", "codec.ratio=16.0"]
        given = [f"layout.replicas={home.layout.replicas}", f"optimizer.beta2={home.optimizer.beta2}"]
        given += [*codec, *home_averaging(), *self.changes]
        return list({one.partition("=")[0]: one for one in given}.values())

    def settings(self, size: Size, seed: int) -> list[str]:
        """Return all settings of a training, except for the place of its text."""
        mesh = load(None, self.mesh_settings())
        copies = mesh.layout.replicas if mesh.averaging.has_local_steps else 1  # exact averages equal one large batch
        return [
            *self.mesh_settings(),
            *(f"layout.stages={STAGES}", "layout.max_model_share=1", f"model.num_layers={STAGES}"),
            *(f"model.hidden_size={size.width}", f"model.intermediate_size={size.width * 11 // 4}"),
            *("data.tokenizer=bpe", f"data.vocab_size={size.vocab_size}"),
            *(f"train.steps={size.steps}", f"train.seq_len={size.seq_len}", f"train.seed={seed}"),
            *(f"train.num_microbatches={copies}", f"train.microbatch_size={size.sequences // copies}"),
            *("train.validate_every=0", f"optimizer.warmup_steps={size.steps // 20}"),
        ]


EVERY_STEP = ("averaging.interval=1", "averaging.bits=32")
EXACT = Arm("exact", (*DENSE, *EVERY_STEP))
"""The reference: `dense-with-ids` with exact averages."""
HOME = Arm("home")
FROZEN = Arm("frozen", EXACT.changes, frozen=True)
"""If this control is nearly as good as the reference, the task cannot judge a codec."""
ALONE = Arm("alone", ("layout.replicas=1", *EVERY_STEP))
"""One replica of each stage trains all tokens. It has the codec, so its loss also shows what that costs by itself."""
MAIN = (EXACT, HOME, FROZEN, ALONE)
DEFAULTS = ("optimizer.beta2=0.95", "averaging.outer_lr=0.6")
"""The defaults of runs without local steps."""
DOUBLE_RATE = "optimizer.lr=0.006"
"""A larger outer step acts like a higher learning rate. These arms show whether that explains the loss of `HOME`."""
VARIANTS = (
    Arm("defaults", DEFAULTS),
    Arm("defaults-32-bits", (*DEFAULTS, "averaging.bits=32")),
    Arm("defaults-alone", (*DEFAULTS, *ALONE.changes)),
    Arm("defaults-exact", (*DEFAULTS, *EXACT.changes)),
    Arm("double-rate", (DOUBLE_RATE,)),
    Arm("double-rate-exact", (DOUBLE_RATE, *EXACT.changes)),
    Arm("default-outer-lr", DEFAULTS[1:]),
    Arm("all-ids", all_ids=True),
)
"""These show which part costs loss. They are trained only on request."""
ARMS = {arm.name: arm for arm in (*MAIN, *VARIANTS)}
