"""Says where the phases of the learning rate do not fit a run. Such configs run, so these are warnings."""

from __future__ import annotations

from sharding.config import OptimizerConfig
from sharding.plan.lr_schedule import learning_rate


def schedule_warnings(optimizer: OptimizerConfig, steps: int) -> list[str]:
    """Return a line for each phase that a run of `steps` updates never reaches, or that begins within another."""
    start = optimizer.schedule_start
    peak = start + optimizer.warmup_steps
    if start and start >= steps:
        return [
            f"Warning: optimizer.schedule_start={start} is not before train.steps={steps}, so the learning rate stays "
            f"at {learning_rate(optimizer, 0, steps):.3g}. Lower the first, or raise the second."
        ]
    decay_start = optimizer.decay_start if optimizer.schedule == "wsd" else None
    lines = []
    # A trial of a few steps with the default warm-up is no mistake.
    is_chosen = optimizer.warmup_steps != OptimizerConfig.warmup_steps
    if is_chosen and (peak > steps or (peak == steps > 1 and optimizer.schedule != "constant")):
        lines.append(
            f"Warning: optimizer.warmup_steps={optimizer.warmup_steps} lasts until step {peak:,}, and "
            f"train.steps={steps} ends the run during it, at a learning rate of "
            f"{learning_rate(optimizer, steps - 1, steps):.3g}. Shorten the warm-up, or raise train.steps."
        )
    if decay_start is not None and decay_start >= steps:
        lines.append(
            f"Warning: optimizer.decay_start={decay_start} is not before train.steps={steps}, so the learning rate "
            "never decays. Lower the first, or raise the second."
        )
    elif optimizer.schedule == "wsd" and peak < steps:
        begins = start + (steps - start) * 9 // 10 if decay_start is None else decay_start
        if begins < peak:
            lines.append(
                f"Warning: the decay begins at step {begins:,}, before optimizer.warmup_steps="
                f"{optimizer.warmup_steps} ends at step {peak:,}, so the learning rate drops at once there. Set "
                f"optimizer.decay_start to at least {peak}, or shorten the warm-up."
            )
    return lines
