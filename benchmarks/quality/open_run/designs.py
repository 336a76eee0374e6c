"""The trainings of the study: the trial of `open_3b.yaml`, and its boundaries with other designs. No torch."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.planning.trial.arms import Arm, Role, arms_of, boundaries_arm, ratio_with_same_codes
from orchestrator.planning.trial.scale import Scale, scale_of

WIDTH = 48
"""The smallest width whose controls are far enough apart."""
RELEASED_RECIPE = (
    *("averaging.interval=8", "averaging.outer_lr=1.0", "averaging.outer_momentum=0.5"),
    "optimizer.muon_momentum=0.8",
)
"""The rounds of version 0.9. The designs keep them, so that another recipe does not outdate their trainings."""
PROJECTED = "projected"
PROJECTED_SHARE = 1 / 3
SOAP = "soap"
EXAMPLES = {PROJECTED: "learned_projection.py", SOAP: "soap.py"}
"""A training whose label begins with such a name uses that example, whose hash thus stays out of the stored names."""
DESIGNS: dict[str, tuple[str, ...]] = {
    "ratio-4": ("codec.ratio=4",),
    "ratio-6": ("codec.ratio=6",),
    PROJECTED: ("codec.ratio=6",),
}
"""Name -> the settings that differ from the shipped ones."""


@cache
def shipped(*settings: str) -> RunConfig:
    """Return `open_3b.yaml`."""
    return load(str(RUN_CONFIGS / "open_3b.yaml"), settings)


def trial_arms(scale: Scale) -> dict[str, Arm]:
    """Return the trainings of `tessera trial --frozen` by name."""
    found = {}
    for arm in arms_of(shipped(*RELEASED_RECIPE), scale, with_frozen=True):
        name = f"depth-{arm.config.model.num_layers}" if arm.role is Role.SHALLOWER else arm.role.replace("_", "-")
        found[name] = arm
    return found


def other_arms(scale: Scale) -> dict[str, Arm]:
    """Return the further trainings by name. The trial's plain models judge them, too."""
    variants = {
        f"{name}-in-{stages}-stages": (stages, settings)
        for name, settings in DESIGNS.items()
        for stages in (2, scale.stages)
    }
    # A boundary after every block shows best what each further one costs.
    variants |= {f"{name}-in-{scale.layers}-stages": (scale.layers, DESIGNS[name]) for name in ("ratio-4", "ratio-6")}
    variants["unrotated"] = (scale.stages, ("codec.ratio=6", "codec.rotate=false", "codec.predicted_ids=1024"))
    variants["narrow"] = (scale.stages, ("codec.ratio=16",))
    variants["second-seed"] = (scale.stages, ("train.seed=1",))
    variants["dense"] = (scale.stages, ("codec.name=dense",))
    variants["slow-embedding"] = (scale.stages, ("codec.name=dense", "optimizer.embedding_lr_ratio=1"))
    found = {}
    for name, (stages, settings) in variants.items():
        found[name] = replace(
            boundaries_arm(shipped(*RELEASED_RECIPE, *settings), replace(scale, stages=stages)), label=name
        )
    return found


def trained_config(arm: Arm) -> RunConfig:
    """Return an arm's config. One of `EXAMPLES` gets its method: SOAP with one basis, or a projection."""
    config = arm.config
    if arm.label.startswith(SOAP):
        one_basis = {"sides": 1, "beta1": config.optimizer.muon_momentum}
        return replace(config, optimizer=replace(config.optimizer, name=SOAP, options=one_basis))
    if not arm.label.startswith(PROJECTED):
        return config
    ratio = ratio_with_same_codes(config, round(PROJECTED_SHARE * config.model.hidden_size), config.train.seq_len)
    options = {"share": PROJECTED_SHARE, "rounding": config.codec.name}
    return replace(config, codec=replace(config.codec, name="projection", options=options, ratio=ratio))


def study_scale(width: int = WIDTH) -> Scale:
    """Return the scale that `tessera trial --width WIDTH --replicas 2` has."""
    return scale_of(shipped(), width, replicas=2)
