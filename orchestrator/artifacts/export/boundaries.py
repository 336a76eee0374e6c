"""What an export needs if `transform` has made its boundaries a part of the model: a modelling file, and its tables.

The codec `transform` can replace channels between two stages, and the model learns to rely on that. transformers does
not know such a step, so the export brings its own code for it, with the tables that the codec has learned.
"""

from __future__ import annotations

from importlib import resources
from typing import Any

import numpy as np

from orchestrator.artifacts.export.safetensors_files import Floats, Weight, row_ranges
from orchestrator.artifacts.export.saved_model import SavedModel
from orchestrator.artifacts.export.weights import (
    saved_tensor,
)
from sharding.codecs.coefficients.normal_levels import normal_levels
from sharding.codecs.coefficients.table_size import LISTED
from sharding.pretrained.families import CLASSES

MODULE = "modeling_tessera"
MOST_BITS = 7


def modelling_file(saved: SavedModel) -> str:
    """Return the source of the module. It is a template here, because Tessera does not depend on transformers."""
    source = resources.files(__package__).joinpath(f"{MODULE}.py.txt").read_text()
    if saved.model.block:
        return source.replace("from transformers import", "from .modeling_block import").replace("Llama", "Block")
    return source.replace("Llama", CLASSES[saved.model.family].removesuffix("ForCausalLM"))


def boundary_config(saved: SavedModel) -> dict[str, Any]:
    """Return the entries of config.json. With a type of its own, no program mistakes the model for a plain one."""
    model = saved.model
    has_exact_angles = not (model.is_pretrained or model.block) and model.rope_scaling == "none"
    return {
        "architectures": ["TesseraForCausalLM"],
        "model_type": "tessera",
        "auto_map": {"AutoConfig": f"{MODULE}.TesseraConfig", "AutoModelForCausalLM": f"{MODULE}.TesseraForCausalLM"},
        "boundaries": [
            {"layer": layer, "kept": format_.kept, "bits": format_.bits} for layer, format_ in saved.boundaries.items()
        ],
        "boundary_rounding": True,
        "exact_rope_theta": model.rope_theta if has_exact_angles else None,
    }


def boundary_weights(saved: SavedModel) -> list[Weight]:
    """Return what each boundary has learned, and the levels that it rounds to. Raises CheckpointError.

    The checkpoint has the state of a boundary as one matrix: `rows` rows of the table, and then the `kept` rows of the
    basis. A basis of zeros stands for the identity.
    """
    rows = 2 * (min(saved.model.vocab_size, LISTED) + 1)
    weights = []
    thresholds, levels = _levels()
    for number, (layer, format_) in enumerate(saved.boundaries.items()):
        name = f"optimizer.codec.after.{layer}.forward"
        kept = format_.kept
        state = np.concatenate([*saved_tensor(saved, name, ((rows + kept) * kept,))]).reshape(-1, kept)
        basis = state[rows:] if state[rows:].any() else np.eye(kept, dtype=np.float32)
        tables = {"table": state[:rows], "basis": basis, "thresholds": thresholds, "levels": levels}
        weights += [_weight(f"boundaries.{number}.{kind}", values) for kind, values in tables.items()]
    return weights


def _levels() -> tuple[Floats, Floats]:
    """Return the thresholds and the values of the quantisers of 1 to `MOST_BITS` bits, each in one array.

    index     | 0 1    | 2 3   | 4 .. 7 | 8 .. 15 | ...
    content   | unused | 1 bit | 2 bits | 3 bits  | ...     b bits have 2^b values, and one threshold fewer
    """
    thresholds, levels = np.zeros((2, 2 << MOST_BITS), np.float32)
    for bits in range(1, MOST_BITS + 1):
        best = normal_levels(bits)
        first = 1 << bits
        thresholds[first : 2 * first - 1] = best.thresholds
        levels[first : 2 * first] = np.array(best.levels, np.float32) / np.float32(1 - best.error)
    return thresholds, levels


def _weight(name: str, values: Floats) -> Weight:
    return Weight(name, values.shape, "float32", lambda: (values[r.start : r.stop] for r in row_ranges(values.shape)))
