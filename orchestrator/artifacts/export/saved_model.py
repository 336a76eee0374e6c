"""A trained model in its checkpoint: its settings, its tokenizer, and where its weights are. Does not import torch.

Export and generation begin with `open_saved_model`, or with `with_saved_model`, which falls back to an older checkpoint
if the newest turns out to be damaged. The *base* is the pretrained model that the run has started from.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection
from dataclasses import dataclass

from pydantic import TypeAdapter, ValidationError

from checkpoint.format.errors import DamagedError, DivergedError, IncompatibleError, NoCheckpointError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.reader import Reader, open_checkpoint
from checkpoint.storage.store import Store
from orchestrator.artifacts.export.base_model import base_name, end_ids, locate_base
from orchestrator.artifacts.export.places import Found, find_checkpoint
from orchestrator.artifacts.saved.loaded_tokenizer import is_chat_model, load_tokenizer
from orchestrator.artifacts.saved.saved_settings import Settings, saved_settings
from orchestrator.artifacts.seals.consent import own_keys
from orchestrator.data.config import DataConfig
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from sharding.codecs.formats import TransformFormat
from sharding.codecs.narrow_boundaries import model_boundaries
from sharding.config import CodecConfig, LayoutConfig, ModelConfig
from sharding.plan.presets import check_model
from sharding.pretrained.hub import PretrainedError

KeySource = Callable[[Store, Manifest], tuple[bytes, ...]]
"""Returns the keys of all layers of a checkpoint, none for a plain one. Raises ValueError."""


@dataclass(frozen=True)
class SavedModel:
    """What export and generation need of a checkpoint."""

    store: Store
    url: str
    manifest: Manifest
    reader: Reader
    model: ModelConfig
    """The model's config, as the run had it."""
    base: ModelConfig | None
    """`model` with the place where the pretrained model is now; None without one, or if it was not found."""
    boundaries: dict[int, TransformFormat]
    """Layer -> the boundary after it, where the codec `transform` has become a part of the model."""
    seq_len: int
    tokenizer: ChatTokenizer
    is_chat: bool
    """Whether its pretrained model has a chat template, or it was trained on conversations."""
    end_ids: tuple[int, ...]
    data: DataConfig = dataclasses.field(default_factory=DataConfig)
    license: str = ""
    """The model's licence, as the page of an open run has promised it."""

    @property
    def context(self) -> int:
        """The length of the longest text that the model is made for."""
        return max(self.model.max_positions, self.seq_len)

    def required_base(self) -> ModelConfig:
        """Return `base`. Raises PretrainedError if there is none."""
        if self.base is None and not self.model.is_pretrained:
            raise PretrainedError("This model has not started from a pretrained one.")
        if self.base is None:
            raise PretrainedError(
                f"The model {base_name(self.model)}, which the run has started from, was not found with the same "
                "weights: name its folder with --base."
            )
        return self.base


def open_saved_model(place: str, commit: int | None = None, base: str = "") -> SavedModel:
    """Return the model of a checkpoint. No weights are read.

    Args:
        place: a store (a path or any fsspec URL), a run's output folder, or the folder of one checkpoint.
        commit: None for the newest good checkpoint.
        base: where the pretrained model is now, a folder or a name on the Hub. Empty: it is looked for.

    Raises ValueError (CheckpointError, PretrainedError, DataError).
    """
    return _saved_model(find_checkpoint(place, commit), base, own_keys)


def with_saved_model[T](
    place: str,
    commit: int | None,
    base: str,
    use: Callable[[SavedModel], T],
    say: Callable[[str], None],
    keys: KeySource = own_keys,
) -> T:
    """Call `use` with the result of `open_saved_model`, and again with an older one if it finds the newest damaged.

    `say` gets a line for each checkpoint that is skipped. Without `keys`, a sealed one opens only if the user's
    own key suffices.
    """
    damaged: set[CheckpointId] = set()
    found = find_checkpoint(place, commit)
    while True:
        for newer in found.passed_over:
            say(f"Skipping {newer.id.folder}: {newer.problems[0]}")
        if found.newest is not None:
            say(
                f"Taking step {found.manifest.id.commit:,}, the checkpoint with the lowest validation loss. "
                f"--commit {found.newest.commit} takes the newest one."
            )
        try:
            return use(_saved_model(found, base, keys))
        except (DamagedError, DivergedError) as error:
            id = found.manifest.id
            damaged |= {id, *(newer.id for newer in found.passed_over)}
            if (older := _older(place, commit, damaged)) is None:
                raise
            say(f"Skipping {id.folder}: {error}")
            found = older


def _older(place: str, commit: int | None, damaged: Collection[CheckpointId]) -> Found | None:
    try:
        found = find_checkpoint(place, commit, damaged)
    except NoCheckpointError:
        return None
    return None if found.manifest.id in damaged else found  # the user has named this checkpoint


def _saved_model(found: Found, given_base: str, keys: KeySource) -> SavedModel:
    manifest = found.manifest
    settings = saved_settings(found.manifest)
    try:
        model = _section(settings, "model", ModelConfig)
        data = _section(settings, "data", DataConfig)
        codec = _section(settings, "codec", CodecConfig)
        layout = _section(settings, "layout", LayoutConfig)
        seq_len = int(settings["train"]["seq_len"])
        check_model(model)
    except ValidationError, ValueError, KeyError:
        raise IncompatibleError(
            f"checkpoint {manifest.id.folder} has no settings of a model that this version of Tessera knows."
        ) from None
    base = locate_base(model, found.url, given_base)
    if base is not None and data.tokenizer == model.pretrained:
        data = dataclasses.replace(data, tokenizer=base.pretrained, tokenizer_revision=base.revision)
    tokenizer = load_tokenizer(found.store, data)
    is_chat = is_chat_model(found.store, model, data, tokenizer)
    tokenizer = tokenizer.of_model(model, is_chat=is_chat)
    # The end ids that the base's configs name are valid only if the run has used the tokenizer of the base or adapter.
    has_own_tokens = base is not None and data.tokenizer in (base.pretrained, model.adapter or base.pretrained)
    return SavedModel(
        found.store,
        found.url,
        manifest,
        open_checkpoint(found.store, manifest, keys=keys(found.store, manifest)),
        model,
        base,
        model_boundaries(model, codec, layout),
        seq_len,
        tokenizer,
        is_chat,
        end_ids(base if has_own_tokens else None, tokenizer.stop_ids),
        data,
        str(settings.get("public", {}).get("license") or ""),
    )


def _section[T](settings: Settings, name: str, kind: type[T]) -> T:
    return TypeAdapter(kind).validate_python(settings[name])
