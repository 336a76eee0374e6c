"""Keeps validation text out of the training when a run resumes with a changed corpus.

A changed corpus is split anew, so its validation part could have text that the model was trained on. Each run therefore
saves hashes of its held-out passages in the store (`save_held_out`). A resumed run searches the new corpus for these
passages, and holds out the same ones (`held_out_after`).
"""

from __future__ import annotations

import json

from checkpoint.format.errors import StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.saved_data import has_same_training_samples, with_saved_rows
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import NO_CORPUS
from orchestrator.data.digest import digest
from orchestrator.data.fingerprint import was_validated_on
from orchestrator.data.samples.kept import MAX_PASSAGES, Passage
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.source import OpenTokens
from orchestrator.environment.output.shareable import shareable

MAX_BYTES = 1 << 20
KEPT = "the held-out text of the checkpoint's run stays held out, and validation uses only that"
SAME_VALIDATION = "validation goes on with the same data as before"
NOT_CLEAN = (
    "validation is no longer clean: it may have text that was trained on before the checkpoint, so its loss may be "
    "too low"
)


def save_held_out(store: Store, config: RunConfig) -> None:
    """Write the hashes of what the run holds out. Raises StoreError, DataError."""
    if config.data.source == NO_CORPUS or config.data.is_live or not config.data.fingerprint:
        return
    held_out = config.checkpoint.held_out
    tokens = OpenTokens(config.data, config.train, FirstSample(held_out=held_out))()
    store.put(_file(tokens.fingerprint, held_out), json.dumps(tokens.held_out()).encode())


def held_out_after(manifest: Manifest, config: RunConfig) -> str:
    """Return `checkpoint.held_out` for a run that resumes from this checkpoint; empty for the usual split."""
    before = str(saved_settings(manifest).get("checkpoint", {}).get("held_out") or "")
    if has_same_training_samples(manifest, config):
        return before
    if config.data.validation or config.data.is_live:
        return ""
    if not config.site.starts_all:  # all must have the same setting, and one without the corpus cannot search
        return ""
    name = _file(str(manifest.data_position.get("fingerprint")), before)
    try:
        stored = json.loads(Store.open(config.checkpoint.resume).read(name, 0, MAX_BYTES))
        wanted = [
            Passage(int(length), int(first) % 2**64, str(whole)) for length, first, whole in stored[:MAX_PASSAGES]
        ]
    except FileNotFoundError, StoreError, ValueError, TypeError, LookupError:  # the store lacks it, or it is damaged
        return ""
    train = config.train
    if (saved := with_saved_rows(manifest, train)).earlier_rows:  # the hashes are those of the first rows
        wanted = [passage for passage in wanted if passage.length > train.seq_len or not passage.beginning]
        train = saved
    return OpenTokens(config.data, train)().locate(wanted)


def about_validation(manifest: Manifest, config: RunConfig, held_out: str) -> str:
    """Return what a resume with other data means for the validation. `held_out` is from `held_out_after`."""
    if held_out:
        return KEPT
    if config.data.is_live:
        return "a live source has no validation"
    before = saved_settings(manifest)
    if not (config.data.validation and before.get("data", {}).get("validation")):
        return NOT_CLEAN
    if config.data.source == NO_CORPUS or len(before["data"].get("mix") or ()) > 1:  # only the names can be compared
        is_same = shareable(before["data"]["validation"]) == shareable(config.data.validation)
        return SAME_VALIDATION if is_same else NOT_CLEAN
    validation_fingerprint = OpenTokens(config.data, config.train).corpora(lambda: None)[-1].record.fingerprint
    fingerprint = str(manifest.data_position.get("fingerprint"))
    length = with_saved_rows(manifest, config.train).row_lengths[0]
    return SAME_VALIDATION if was_validated_on(fingerprint, length, validation_fingerprint) else NOT_CLEAN


def _file(fingerprint: str, held_out: str) -> str:
    return f"held-out-{digest(fingerprint, held_out)}.json"
