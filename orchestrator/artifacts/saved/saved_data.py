"""Compares the data of a run with those of the checkpoint that it resumes, and finds its next sample.

A resume continues at the saved position only if it has the same training samples, and otherwise begins its data at
sample 0. The comparison uses *fingerprints*, which hash the tokens, and how they are cut into samples and split for
validation. A *row* is one training sequence, and the *holdout* is the fraction kept for validation.

    what has changed                   is_same_corpus   has_same_training_samples   has_other_tokens
    nothing, or the columns read       yes              yes                         no
    only data.validation               no               yes, except for pairs       no
    train.seq_len or data.holdout      no               no                          no
    the text or the tokenizer          no               no                          yes

Two kinds of old runs keep the rules of their release: a checkpoint of format 1, whose fingerprint has no parts to
compare, and a run with an earlier invitation, all of whose sites must come to the same result.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from checkpoint.format.manifest import Manifest
from orchestrator.artifacts.migrations import format_1
from orchestrator.artifacts.migrations.invitations import has_earlier_invitation
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.config.loading import as_dict
from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import NO_CORPUS
from orchestrator.data.fingerprint import has_other_ids, has_same_samples, has_same_tokens, holds_out
from orchestrator.data.samples.mix import shares_of
from sharding.columns import Column
from sharding.train_config import TrainConfig


def samples_per_step(train: dict[str, Any]) -> int:
    """Return the samples of a step from the `train` section of a config; 0 if it lacks them."""
    return int(train.get("num_microbatches", 0)) * int(train.get("microbatch_size", 0))


def is_same_corpus(manifest: Manifest, config: RunConfig) -> bool:
    """Whether the run has the samples of the checkpoint's run: corpus, tokenizer and held-out part are the same."""
    before = manifest.data_position.get("fingerprint")
    current = config.data.fingerprint
    if not before or not current or before == current or differs_only_by_columns(manifest, config):
        return True
    if format_1.has_opaque_fingerprint(manifest):
        return format_1.has_fingerprint(config.data, config.train.seq_len, str(before))
    return has_same_samples(str(before), current) and not has_other_tokens(manifest, config)


def saved_columns(manifest: Manifest) -> list[str]:
    """Return the names of the columns that the loss of a checkpoint's run has read."""
    return [Column.parse(written).name for written in saved_settings(manifest).get("train", {}).get("columns", ())]


def differs_only_by_columns(manifest: Manifest, config: RunConfig) -> bool:
    """Whether the run has the unchanged rows of the checkpoint's run, but reads other columns of them."""
    return config.data.same_samples == f"{manifest.data_position.get('fingerprint')} {config.data.fingerprint}"


def has_same_training_samples(manifest: Manifest, config: RunConfig) -> bool:
    """Whether the run trains on the samples of the checkpoint's run, although `data.validation` may differ.

    One hash covers the division into samples and the validation, so the settings have to tell them apart. That also
    works at a site without the corpus. Pairs are scored with their validation; see `has_other_validation`.
    """
    if is_same_corpus(manifest, config):
        return True
    return not config.train.has_pairs and has_other_validation(manifest, config)


def has_other_validation(manifest: Manifest, config: RunConfig) -> bool:
    """Whether data that are not those of the checkpoint's run differ from them only in `data.validation`."""
    if (
        format_1.has_opaque_fingerprint(manifest)
        or has_other_tokens(manifest, config)
        or has_earlier_invitation(config)
    ):
        return False
    saved = saved_settings(manifest)
    if not saved or saved["train"]["objective"] != config.train.objective:
        return False
    before = saved["data"]
    now = as_dict(config)["data"]
    length = with_saved_rows(manifest, config.train).row_lengths[0]
    is_cut_alike = length == config.train.row_lengths[0] and all(
        before[key] == now[key] for key in ("packing", "shuffle")
    )
    if config.train.teaches:  # a lesson ignores the weights of a mix, and `data.holdout`
        return is_cut_alike and saved["train"]["similar_questions"] == config.train.similar_questions
    return (
        is_cut_alike
        and _has_same_weights(before["mix"], now["mix"])
        and saved_holdout(manifest) == _holdout(now, config.data.fingerprint, length)
        and bool(before["validation"] or now["validation"] or now["earlier_holdout"])
    )


def saved_holdout(manifest: Manifest) -> float:
    """Return the fraction of its corpus on which a checkpoint's run has not trained. Raises KeyError."""
    length = with_saved_rows(manifest, TrainConfig()).row_lengths[0]
    return _holdout(saved_settings(manifest)["data"], str(manifest.data_position["fingerprint"]), length)


def _holdout(data: dict[str, Any], fingerprint: str, length: int) -> float:
    """Return the fraction that is held out under these `data` settings.

    A member without the corpus may lack `data.validation`, but the fingerprint of a single source shows it.
    """
    lacks_corpus = data.get("source") == NO_CORPUS and not data["mix"]
    has_validation = data["validation"] or (lacks_corpus and not holds_out(fingerprint, length, data["holdout"]))
    return float(data["earlier_holdout"] if has_validation else data["holdout"])


def _has_same_weights(before: list[dict[str, Any]], now: list[dict[str, Any]]) -> bool:
    """Whether two mixes of the same corpora give each the same share. Folders may have moved, or got other names."""
    if len(before) < 2 and len(now) < 2:
        return True
    names = [[str(entry["source"]).rstrip("/").rpartition("/")[2] for entry in mix] for mix in (before, now)]
    shares = [shares_of([entry["weight"] for entry in mix]) for mix in (before, now)]
    # Compare by position, unless the same names only come in another order.
    if sorted(names[0]) != sorted(names[1]) or names[0] == names[1]:
        return shares[0] == shares[1]
    return sorted(zip(names[0], shares[0], strict=True)) == sorted(zip(names[1], shares[1], strict=True))


def with_saved_rows(manifest: Manifest, train: TrainConfig) -> TrainConfig:
    """Return the settings with the checkpoint's length of rows, and its earlier ones. Raises KeyError."""
    saved = saved_settings(manifest)["train"]
    return replace(train, seq_len=int(saved["seq_len"]), earlier_rows=saved.get("earlier_rows", ""))


def next_sample(manifest: Manifest, config: RunConfig) -> int:
    """Return the number of the first sample that was not trained on before the checkpoint; 0 in another corpus."""
    if not (format_1.keeps_position_in_any_corpus(manifest) or has_same_training_samples(manifest, config)):
        return 0
    samples = manifest.data_position.get("samples")
    if isinstance(samples, int):
        return samples
    batch = samples_per_step(saved_settings(manifest).get("train", {})) or samples_per_step(vars(config.train))
    return manifest.id.commit * batch  # format 1 does not have the number of samples


def validation_of(train: dict[str, Any]) -> TrainConfig:
    """Return the settings that choose the samples of a validation, from the `train` section of a config."""
    names = ("validation_microbatches", "microbatch_size", "seed", "earlier_validation")
    return TrainConfig(**{name: train[name] for name in names if name in train})


def has_other_tokens(manifest: Manifest, config: RunConfig) -> bool:
    """Return whether the tokens themselves differ from the checkpoint's, and not only how they are cut or split."""
    before = str(manifest.data_position.get("fingerprint", ""))
    current = config.data.fingerprint
    if (
        format_1.has_opaque_fingerprint(manifest)
        or not (before and current)
        or differs_only_by_columns(manifest, config)
    ):
        return False
    has_other_files = has_other_ids(before, current, config.data.tokenizer_hash) and not has_earlier_invitation(config)
    return has_other_files or not has_same_tokens(before, current)
