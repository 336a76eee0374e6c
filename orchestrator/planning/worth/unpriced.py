"""The methods of a run whose effect on the loss nobody has measured. A plan names them, and never calls them free."""

from __future__ import annotations

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.worth.reached_loss import priced
from sharding.codecs.formats import codec_method
from sharding.plan.optimizer_traits import unpriced


def unpriced_codecs(config: RunConfig, stages: int) -> list[str]:
    """Return such settings as `codec.name=topk`, unless the plan's trial has measured them."""
    names = dict.fromkeys(config.codec.at(boundary).name for boundary in range(stages - 1))
    settings = [f"codec.name={name}" for name in names if not codec_method(name).is_priced]
    return [setting for setting in settings if setting not in priced(config).prices.tried]


def unpriced_settings(config: RunConfig, stages: int) -> list[str]:
    """Return the same for methods of all kinds."""
    optimizers = [setting for setting in unpriced(config) if setting not in priced(config).prices.tried]
    return unpriced_codecs(config, stages) + optimizers


def not_priced_sentence(settings: list[str]) -> str:
    """Return what a plan says about them."""
    verb = "is" if len(settings) == 1 else "are"
    return (
        f"{' and '.join(settings)} {verb} not priced: nobody has measured the effect on the loss, and this plan leaves "
        "it out. `tessera trial` measures it."
    )
