"""What a lab approves before its jobs train: founders, layers, corpus, model, schedule and optimizer. Pure functions.

The *terms* of a run are one flat mapping, which each lab derives from the host's notice. Their hash is the code that
the labs compare. Addresses and a lab's use of its own cards are not among them, so a relay can move without a new
approval. Labs store the terms that they have approved: a new key has to be absent from the terms of earlier notices.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from checkpoint.sealing.format.charter import short_code
from orchestrator.club.formats.charters import founding_lines
from orchestrator.club.formats.notice import OF_A_START, Notice
from orchestrator.migrations.notices import has_code_of_charter
from orchestrator.migrations.stored_settings import completed, omitted

Terms = Mapping[str, Any]

_FOUNDERS = "founders"
_CUTS = "cuts"
_CORPUS = "corpus"
_SAMPLES = "samples in a step"
_OF_THE_CHARTER = tuple(f"checkpoint.{name}" for name in ("trustees", "owner", "training", "admitted", "club"))
_NOT_COVERED = ("checkpoint.first_timeline", "mesh.idle_limit_s", *_OF_THE_CHARTER)
_NOT_SHOWN = ("data.source", "data.splits", "mesh.hosted")
_KEPT_BY_A_CONTINUATION = (
    *(_CORPUS, _SAMPLES, "optimizer.", "averaging.", "codec."),
    *(f"train.{name}" for name in ("seq_len", "seed", "objective", "z_loss", "dpo_beta", "loss", "loss_options")),
)
_OF_ONE_CUT = (
    *(_FOUNDERS, *OF_A_START),
    *(f"layout.{name}" for name in ("stages", "layers_per_stage", "majority_cuts", "max_model_share")),
    *(f"checkpoint.{name}" for name in ("threshold", "keepers", "earlier_owners", "admission")),
    *(f"serve.{name}" for name in ("published", "versions", "while_training")),
)
"""The beginnings of the keys that the log may change. The layers of all cuts are among the other terms."""
_OF_ITS_LENGTH = ("optimizer.schedule_start", "optimizer.decay_start", "codec.calibration_steps")
_SHOWN = {
    "Model": (
        *(f"model.{name}" for name in ("preset", "pretrained", "num_layers", "hidden_size", "intermediate_size")),
        *(f"model.{name}" for name in ("num_heads", "num_kv_heads", "vocab_size")),
    ),
    "Schedule": (
        *(f"train.{name}" for name in ("steps", "num_microbatches", "microbatch_size", "seq_len")),
        *(f"optimizer.{name}" for name in ("schedule", "warmup_steps", "min_lr_ratio")),
    ),
    "Optimizer": tuple(f"optimizer.{name}" for name in ("name", "lr", "weight_decay", "max_grad_norm")),
    "Club": ("checkpoint.admission", "checkpoint.interval", "train.local_snapshot_interval"),
}
"""These are shown also with their default values. The others follow if the host has changed them."""
_LONGEST_VALUE = 80


def terms_of(notice: Notice) -> dict[str, Any]:
    """Return all that an approval of a notice with founders covers, as JSON would give it back."""
    settings = completed(notice.settings)
    terms = {key: value for key, value in notice.settings.items() if key not in _NOT_COVERED}
    terms[_FOUNDERS] = [notice.charters[0].digest, *sorted(f"{one.name} {one.stage}" for one in notice.founders)]
    if notice.labs is not None and notice.labs.cuts:
        cuts = notice.labs.cuts
        terms[_CUTS] = [
            [cut.layers_per_stage, sorted(f"{one.name} {one.stage}" for one in cut.founders)] for cut in cuts
        ]
    terms[_CORPUS] = [notice.data.fingerprint, notice.data.tokenizer_hash, notice.data.vocab_size]
    terms[_SAMPLES] = settings["train.num_microbatches"] * settings["train.microbatch_size"]
    return dict(json.loads(json.dumps(terms)))


def unapproved_keys(approved: Terms, notice: Notice) -> list[str]:
    """Return the keys of the terms in which the run of a notice differs from what a lab has approved.

    The host may continue a finished run for further steps, since each lab consents to that by submitting a job. The
    club's log guards the model and the layers of such a run, so only its corpus, optimizer and codec are compared.
    """
    if notice.serves:
        return []
    terms = terms_of(notice)
    keys = sorted(key for key in {*terms, *approved} if terms.get(key) != approved.get(key))
    if notice.version == 1:
        return keys
    if _CUTS in terms:  # a majority may have begun without a lab that knows an earlier founding
        if approved.get(_FOUNDERS, [])[:1] != terms[_FOUNDERS][:1]:
            return keys
        if notice.is_first:
            return [key for key in keys if not key.startswith(_OF_ONE_CUT)]
    follows = terms.get("train.auto_warmup") or terms.get("optimizer.schedule") == "constant"
    free = (*_OF_ITS_LENGTH, *["optimizer.warmup_steps"] * bool(follows))
    return [key for key in keys if key.startswith(_KEPT_BY_A_CONTINUATION) and key not in free]


def approval_code(notice: Notice, approved: Terms | None = None) -> str:
    """Return the code that the members compare before they agree to a run.

    Args:
        notice: with founders.
        approved: what this lab has approved before, if anything. A code that it has agreed to never fits other terms.
    """
    is_changed = approved is not None and bool(unapproved_keys(approved, notice))
    if not is_changed and (notice.labs is None or not notice.labs.declared or has_code_of_charter(notice.level)):
        return notice.charters[0].code
    return short_code(b"tessera/terms/1\n" + json.dumps(terms_of(notice), sort_keys=True).encode(), 5)


def approval_lines(notice: Notice, approved: Terms | None = None) -> Iterator[str]:
    """Yield what a founder confirms. The last line has the code. The arguments are as for `approval_code`."""
    if approved is not None or notice.is_founded_in_advance:
        yield from training_lines(notice)
    if approved is not None and (keys := unapproved_keys(approved, notice)):
        before = completed(approved)
        now = completed(terms_of(notice))
        changes = (_change(key, before.get(key), now.get(key)) for key in keys)
        yield f"Changed since your last approval: {', '.join(changes)}."
    yield from founding_lines(notice.charters[-1], approval_code(notice, approved))


def training_lines(notice: Notice) -> Iterator[str]:
    """Yield the corpus and the settings of a notice."""
    version = notice.versions[-1]
    tokens = sum(source.tokens for source in version.sources)
    size = f"{tokens:,} tokens and " if len(version.sources) == 1 and tokens > 1 else ""  # a mix has weights there
    yield f"Corpus: {version.data}, with {size}the fingerprint {notice.data.fingerprint}."
    settings = completed(notice.settings)
    for title, keys in _SHOWN.items():
        yield f"{title}: {' '.join(_setting(key, settings[key]) for key in keys if settings[key] != '')}"
    hidden = {*_NOT_SHOWN, *_NOT_COVERED, *(key for keys in _SHOWN.values() for key in keys)}
    others = (key for key, value in notice.settings.items() if key not in hidden and value != omitted().get(key))
    yield f"Other settings: {' '.join(_setting(key, settings[key]) for key in others)}"


def _setting(key: str, value: object) -> str:
    return f"{key}={_shortened(value)}"


def _shortened(value: object) -> str:
    text = value if isinstance(value, str) else json.dumps(value, separators=(",", ":"))
    return text if len(text) <= _LONGEST_VALUE else f"{text[:_LONGEST_VALUE]}..."


def _change(key: str, before: object, now: object) -> str:
    if key == _FOUNDERS:
        return "the founders or their layers"
    if key == _CUTS:
        return "the cuts"
    if key == _CORPUS:
        return "the corpus or its division into samples"
    return f"{key} from {_shortened(before)} to {_shortened(now)}"
