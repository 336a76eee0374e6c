"""Makes sure that a trained model runs with the code that it was trained with: its block, and its codec's layers.

A checkpoint has only the hashes of that code. With other code, its parameters would give another model. Such
code from the user is called a *part*. Export, generation and serving call `with_trained_parts` before they build.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from dataclasses import replace

from orchestrator.config.named_parts import allow_remembered
from orchestrator.migrations.part_hashes import possible_hashes
from sharding.config import ModelConfig
from sharding.parts import PartError, find_part, load_part

_accepts_changes = threading.Event()


@contextlib.contextmanager
def accepting_changed_parts(accepts: bool) -> Iterator[None]:
    """Let `with_trained_parts` take edited code as it is now while the block lasts, if the user has asked for that."""
    if accepts:
        _accepts_changes.set()
    try:
        yield
    finally:
        _accepts_changes.clear()


def with_trained_parts(model: ModelConfig, seq_len: int) -> ModelConfig:
    """Return a trained model with the hashes of this machine's code. Raises PartError if that code is another."""
    if (ends := model.ends) is not None:
        source_hash = _checked_hash("codec", ends.codec, ends.source_hash, model.codec_code_hash)
        model = replace(model, codec_ends=replace(ends, source_hash=source_hash).as_text())
    if not model.block:
        return model
    from sharding.custom_block.measure import measured  # it imports torch

    code_hash = model.custom.code_hash if model.custom else ""
    source_hash = _checked_hash("block", model.block, model.block_hash, code_hash)
    if model.custom and source_hash == model.block_hash and not _accepts_changes.is_set():
        return model
    now = measured(replace(model, block_hash=source_hash), seq_len, trains=False)
    if model.block_sizes not in ([], now.block_sizes):
        raise PartError(f"The block {model.block!r} has other parameters here than in its run.")
    return now


def _checked_hash(kind: str, name: str, source_hash: str, code_hash: str) -> str:
    """Return the hash of a part's source on this machine, given the two hashes that its run has recorded."""
    allow_remembered(name)
    part = find_part(kind, name)
    loaded = load_part(kind, name, part.source_hash)
    # The hash of the code leaves out comments and other definitions, and includes what other files contribute.
    if code_hash and (code_now := part.code_hash()):
        is_same = code_now == code_hash
    elif source_hash:
        is_same = source_hash == part.source_hash or source_hash in possible_hashes(loaded)
    else:  # an export without any hash cannot be compared
        is_same = not code_hash
    if not (is_same or _accepts_changes.is_set()):
        raise PartError(
            f"The {kind} {name!r} ({part.origin}) has changed since this model was trained, so it would be another "
            "model. Restore its source, or add --allow-changed-part (in Python, allow_changed_part=True)."
        )
    return part.source_hash
