"""scripts/bench large [--only FIGURE ...]"""

from __future__ import annotations

import argparse

from benchmarks.parts import add_choice, measure_parts

PARTS: dict[str, tuple[str, ...]] = {
    "run_8b": ("peak_memory_gb_8b",),
    "frozen_bytes": ("frozen_bytes_per_parameter",),
    "frozen_speed": ("speed_vs_peft_nf4",),
    "frozen_losses": ("loss_error_vs_peft_nf4", *(f"validation_loss_{name}" for name in ("bf16", "int8", "nf4"))),
    "six_bits": ("int6_loss_excess",),
    "published_bytes": ("resident_bytes_over_file",),
    "gpu_memory": ("memory_estimate_error",),
    "packing": ("bytes_per_real_token_ratio", "packing_speedup", "packed_loss_error"),
    "predicted": (
        "homes_for_70b",
        "tokens_per_s_70b",
        "homes_for_32b",
        "efficiency_70b_16_homes",
        "efficiency_70b_16_homes_short_rows",
    ),
    "virtual_16_homes": ("plan_virtual_error_16_homes",),
    "downloads": ("download_ratio",),
}
"""The figures of each module of this folder. It has `measure(folder, options)`, and is imported only if it is run."""


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench large`."""
    add_choice(command, PARTS)


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures of the parts that were asked for, by their own name or by that of a figure."""
    return measure_parts("benchmarks.large", PARTS, given)
