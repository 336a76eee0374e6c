"""Loads a whole model into this process, and lets it write.

`tessera generate` uses it to run a checkpoint or a pretrained model without a mesh:

    model = load_model("outputs/checkpoints")
    for piece in model.stream("Once upon a time", max_tokens=100):
        print(piece, end="")

A model that was trained with the codec `transform` has learned to get only some channels across each stage boundary.
`TextModel` replaces the other channels at those layers in the same way.

Legend: B batch of one, T new tokens, D hidden size.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import takewhile
from operator import eq

import numpy as np
import torch
from torch import Tensor, nn

from orchestrator.artifacts.export.base_model import end_ids
from orchestrator.artifacts.export.saved_model import SavedModel, open_saved_model
from orchestrator.artifacts.export.text_stream import text_pieces
from orchestrator.artifacts.export.trained_parts import with_trained_parts
from orchestrator.artifacts.export.weights import saved_tensor
from orchestrator.artifacts.saved.whole_download import download_model
from orchestrator.config.given import verbatim
from orchestrator.config.loading import load
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.model_tokenizer import read_tokenizer
from orchestrator.data.tokens.prompts import PromptEncoder
from orchestrator.data.tokens.tokenised import chosen_tokenizer
from orchestrator.telemetry.format.text import size
from sharding.codecs.coefficients.filling import filling
from sharding.config import FrozenType, ModelConfig
from sharding.limits import available_memory
from sharding.model.interface import StageModule
from sharding.model.kv_cache import KVCache, growing_attention
from sharding.model.sampling import Sampling
from sharding.model.stage import build_stage
from sharding.plan.frozen_sizes import weight_bytes
from sharding.plan.partition import whole_stage
from sharding.pretrained.adapters import Adapter, is_adapter_source
from sharding.pretrained.files import commit_of
from sharding.pretrained.model_settings import pretrained_settings, with_installed_transformers
from sharding.sampling.rule import NOT_FINITE, Score, rule_for
from sharding.sampling.scores import read_score, score_table
from sharding.sampling.token_choice import choose_tokens, penalize

DEFAULT_TOKENS = 256
PROMPT_PIECE = 2048
"""Tokens that pass the layers together. Only the first piece attends without a mask, which is much faster."""
HEAD_ROWS = 512
"""Tokens that have logits for the whole vocabulary at the same time."""
SOFTMAX_ROWS = 16
"""The log-probabilities of this many tokens stay in a processor's cache."""


@dataclass
class ScoredText:
    """The text that was scored last, with its KV cache, so that the next one can reuse their common prefix.

    In an evaluation task, the choices share their question, and the questions share their examples.
    """

    ids: Sequence[int] = ()
    cache: KVCache = field(default_factory=KVCache)


@dataclass(frozen=True)
class TextModel:
    """A model with its tokenizer. It writes one text at a time."""

    module: StageModule
    config: ModelConfig
    tokenizer: ChatTokenizer
    end_ids: tuple[int, ...]
    is_chat: bool
    """Whether a prompt is a user's turn by default."""
    context: int
    """Length of the texts that it was made for. It writes worse beyond."""
    kept: Mapping[int, int] = field(default_factory=dict)
    """Layer -> how many channels go on after it, where `transform` has replaced the others."""

    def stream(
        self,
        prompt: str,
        *,
        max_tokens: int | None = None,
        sampling: Sampling | None = None,
        chat: bool | None = None,
        system: str = "",
    ) -> Iterator[str]:
        """Yield the text that follows a prompt, in whole characters and without control codes. Raises ValueError.

        Args:
            prompt: a text to continue, or the user's turn.
            max_tokens: None for DEFAULT_TOKENS, or fewer if `context` ends before.
            sampling: None for the defaults of `Sampling`; `GREEDY` always takes the most likely token.
            chat: whether to use the chat template. None: if `is_chat`, or with `system`.
            system: the system message.
        """
        if chat is None:
            chat = self.is_chat or bool(system)
        ids = self.encode(prompt, chat=chat, system=system)
        tokens = self.tokens(ids, self.default_tokens(ids) if max_tokens is None else max_tokens, sampling)
        return text_pieces(tokens, self.tokenizer.decode, () if chat else ids)

    def default_tokens(self, prompt: Sequence[int]) -> int:
        """Return how many tokens follow a prompt unless the user says otherwise."""
        room = self.context - len(prompt)
        return min(DEFAULT_TOKENS, room) if room > 0 else DEFAULT_TOKENS

    def encode(self, prompt: str, *, chat: bool, system: str = "") -> list[int]:
        """Return the ids of a prompt. Raises ValueError."""
        if not chat:
            return self._encoder.text_ids(prompt)
        turns = [{"role": "system", "content": system}] if system else []
        return self.encode_turns([*turns, {"role": "user", "content": prompt}])

    def encode_turns(self, turns: Sequence[dict[str, str]]) -> list[int]:
        """Return the ids of a conversation that the model is to answer. Raises ValueError."""
        return self._encoder.chat_ids(list(turns))

    @cached_property
    def _encoder(self) -> PromptEncoder:
        return PromptEncoder(self.tokenizer)

    def tokens(self, prompt: Sequence[int], max_tokens: int, sampling: Sampling | None = None) -> Iterator[int]:
        """Yield the ids that follow, up to an end token, which is left out, or as far as the model sees.

        Raises ValueError.
        """
        ids = list(prompt)
        window = self.config.sliding_window
        sampling = sampling or Sampling()
        if not ids:
            raise ValueError("This tokenizer has no token with which a text begins, so the prompt cannot be empty.")
        if max(ids) >= self.config.vocab_size:
            raise ValueError(f"The prompt has the token {max(ids)}, which the model does not know.")
        if 0 < window < len(ids):
            raise ValueError(
                f"The prompt has {len(ids):,} tokens, but the model attends only to {window:,}, and Tessera has no "
                "sliding window: shorten it."
            )
        if 0 < (limit := self.config.position_limit) < len(ids):
            raise ValueError(f"The prompt has {len(ids):,} tokens, but the model has {limit:,} positions: shorten it.")
        longest = window or limit
        rule = rule_for(sampling)
        if unknown := [token for token, _ in rule.bias if token >= self.config.vocab_size]:
            raise ValueError(f"logit_bias has the token {unknown[0]}, which the model does not know.")
        cache = KVCache()
        cached = 0
        # The last token is not fed back, so the text may end one token beyond `longest`.
        new_tokens = min(max_tokens, longest + 1 - len(ids)) if longest else max_tokens
        for _ in range(new_tokens):
            for _, x_TD in self._pieces(ids, cached, cache):
                last_1D = x_TD[-1:]
            cached = len(ids)
            logits_1V = self._head(last_1D).float()
            penalize(logits_1V, [(0, rule, ids, len(prompt))] if rule.changes_logits else [])
            (token,) = choose_tokens(logits_1V, [rule], [len(ids)])
            if token == NOT_FINITE:
                raise ValueError("The model computes values that are not finite: its training had diverged.")
            if token in self.end_ids:
                return
            ids.append(token)
            yield token

    def scores(self, ids: Sequence[int], score_from: int, earlier: ScoredText | None = None) -> list[Score]:
        """Return how likely each token from this position on is. The position must be 1 or more.

        What the text has in common with an `earlier` one is not computed again. `earlier` is then set to this text.
        """
        before = list(ids[:-1])
        cache = KVCache(self.config.sliding_window)
        cached = 0
        if earlier is not None and self.config.generic is None and not self.config.block:
            # Only the built-in decoder's cache can be cut back. It keeps the common prefix before the scored tokens.
            cached = sum(takewhile(bool, map(eq, earlier.ids, before[: score_from - 1], strict=False)))
            cache = earlier.cache if cached else cache
            for layer in cache.layers.values():
                layer.tokens = cached
            earlier.ids = before
            earlier.cache = cache
        scores: list[Score] = []
        for end, x_TD in self._pieces(before, cached, cache):
            if tokens := ids[max(end + 1 - len(x_TD), score_from) : end + 1]:
                tokens_T = torch.tensor(tokens, device=x_TD.device)
                for part in _in_parts(x_TD[-len(tokens) :], tokens_T, HEAD_ROWS):
                    scores += self._scored(*part)
        return scores

    def _scored(self, x_TD: Tensor, tokens_T: Tensor) -> list[Score]:
        parts = _in_parts(self._head(x_TD), tokens_T, SOFTMAX_ROWS)
        return [read_score(row, 0) for row in torch.cat([score_table(*part, 0) for part in parts]).tolist()]

    def _pieces(self, ids: list[int], cached: int, cache: KVCache) -> Iterator[tuple[int, Tensor]]:
        """Compute the uncached tokens in pieces. Yield where each piece ends, and the head's input for it."""
        whole_TD = None
        if self.starts_anew(cached, len(ids)):
            # Gradually scaled rotary frequencies stay those of the longest text, until a short text resets them.
            self._hidden(ids[:1], 0, KVCache())
            cache.stages.clear()
            cache.layers.clear()
            cached = 0
            whole_TD = self._hidden(ids, 0, cache)
        for first in range(cached, len(ids), PROMPT_PIECE):
            end = min(first + PROMPT_PIECE, len(ids))
            yield end, self._hidden(ids[:end], first, cache) if whole_TD is None else whole_TD[first:end]

    def starts_anew(self, cached: int, length: int) -> bool:
        """Whether a text has to be computed in one pass, because its positions depend on its length.

        As in transformers, a cache is rebuilt at the switch of LongRoPE, and kept where the change is gradual.
        """
        switch = self.config.length_switch
        return switch is not None and cached <= switch.length < length and not (cached and switch.is_gradual)

    @torch.no_grad()
    def _head(self, x_TD: Tensor) -> Tensor:
        assert self.module.head is not None
        return self.module.head.forward(x_TD)

    @torch.no_grad()
    def _hidden(self, ids: list[int], first: int, cache: KVCache) -> Tensor:
        """Return the head's input for the tokens from `first` on; the cache has those before."""
        device = next(self.module.parameters()).device
        # `_replace_channels` also needs the ids just before `first`. It never gets the text's first id, as in training.
        recent = torch.tensor([ids[max(0, first - 3) :]], device=device)
        hooks = [
            self.module.layers[str(layer)].register_forward_hook(partial(_replace_channels, kept, recent[:, 1:]))
            for layer, kept in self.kept.items()
        ]
        try:
            with growing_attention():
                return self.module.hidden(recent[:, first - len(ids) :], cache)[0]
        finally:
            for hook in hooks:
                hook.remove()


def _in_parts(values: Tensor, tokens_T: Tensor, rows: int) -> Iterator[tuple[Tensor, Tensor]]:
    return zip(torch.split(values, rows), torch.split(tokens_T, rows), strict=True)


def _replace_channels(kept: int, ids: Tensor, _block: nn.Module, _inputs: object, x_BTD: Tensor) -> Tensor:
    """Replace the channels after the first `kept` as `transform` does, but without its rounding.

    The rounding would depend on later tokens.
    """
    _, tokens, width = x_BTD.shape
    return torch.cat((x_BTD[..., :kept], filling(ids, width - kept)[:, -tokens:].to(x_BTD.dtype)), -1)


def load_model(
    source: str | SavedModel,
    *,
    trained: bool = True,
    device: str = "cpu",
    dtype: str = "fp32",
    frozen: FrozenType | None = None,
) -> TextModel:
    """Load the model of a checkpoint. Raises ValueError.

    Args:
        source: the place of checkpoints, for the newest good one, or the result of `open_saved_model`.
        trained: False for the pretrained model that the run has started from, with the run's tokenizer and template.
        device: torch's name.
        dtype: fp32 or bf16.
        frozen: how the weights are held, as `model.frozen` says it. None: as in the training.
    """
    saved = open_saved_model(source) if isinstance(source, str) else source
    if trained:
        config = saved.required_base() if saved.model.lora_rank else saved.model
        kept = {layer: format_.kept for layer, format_ in saved.boundaries.items() if format_.kept < format_.width}
    else:
        config = dataclasses.replace(saved.required_base(), lora_rank=0, trained_tokens=[])
        kept = {}
    config = dataclasses.replace(config, adapter="", adapter_hash="")  # the checkpoint has newer values of it
    module = _build(config, saved if trained else None, device, dtype, frozen)
    return TextModel(module, config, saved.tokenizer, saved.end_ids, saved.is_chat, saved.context, kept)


def model_to_fill(
    config: ModelConfig, tokenizer: ChatTokenizer, ends: tuple[int, ...], device: str, dtype: str
) -> TextModel:
    """Build the model of a run that trains, whose caller then writes the trained parameters. Raises ValueError."""
    module = _build(config, None, device, dtype, None)
    return TextModel(module, config, tokenizer, ends, tokenizer.is_chat, config.max_positions)


def load_pretrained(
    source: str, *, device: str = "cpu", dtype: str = "fp32", frozen: FrozenType | None = None, base: str = ""
) -> TextModel:
    """Load a model in the format of transformers, from a folder or from the Hub. Raises ValueError.

    If it is an adapter, `base` can say where the model is now that it belongs to.
    """
    if is_adapter_source(source):
        model = {"pretrained": base, "adapter": source} if base else {"pretrained": source}
        settings = load(layers=[verbatim({"model": model, "layout": {"stages": 1, "max_model_share": 1}})])
        Adapter(source).check_fits(settings.model)
        return _pretrained(
            settings.model, ChatTokenizer(chosen_tokenizer(settings.data).parse()), device, dtype, frozen
        )
    revision = commit_of(source, "")
    config = ModelConfig(pretrained=source, revision=revision, **pretrained_settings(source, revision))
    return _pretrained(config, ChatTokenizer(read_tokenizer(source, revision).parse()), device, dtype, frozen)


def _pretrained(
    config: ModelConfig, tokenizer: ChatTokenizer, device: str, dtype: str, frozen: FrozenType | None
) -> TextModel:
    if config.adapter and (added := tokenizer.tokenizer.vocab_size - config.vocab_size) > 0:
        config = dataclasses.replace(config, vocab_size=config.vocab_size + added, added_tokens=added)
    ends = end_ids(config, tokenizer.stop_ids)
    module = _build(config, None, device, dtype, frozen)
    return TextModel(module, config, tokenizer, ends, tokenizer.has_own_template, config.max_positions)


def _build(
    config: ModelConfig, saved: SavedModel | None, device: str, dtype: str, frozen: FrozenType | None
) -> StageModule:
    """Build the whole model from a checkpoint, and what that lacks from the pretrained model.

    A full training has all weights in `saved`. With LoRA, the pretrained model is loaded, and only the adapters come
    from `saved`. Without `saved`, the model is the pretrained one, or has its initial values.
    """
    config = dataclasses.replace(config, dtype="bf16" if dtype == "bf16" else "fp32")
    config = with_trained_parts(config, saved.seq_len if saved is not None else config.max_positions)
    if frozen and not config.published_4bit:
        config = dataclasses.replace(config, frozen=frozen)
    _check_device(config, device)
    config = with_installed_transformers(config)

    def value(name: str, shape: Sequence[int]) -> Tensor:
        assert saved is not None
        pieces = [*saved_tensor(saved, f"model.{name}", tuple(shape))]
        return torch.from_numpy(np.concatenate(pieces, axis=None).reshape(shape))

    try:
        if saved is not None and not config.lora_rank:
            return build_stage(config, whole_stage(config), 0, device, values=value).requires_grad_(False)
        if config.is_pretrained:
            download_model(config)
        module = build_stage(config, whole_stage(config), 0, device)
        for name, parameter in module.named_parameters():
            if saved is not None and parameter.requires_grad:
                parameter.detach().copy_(value(name, parameter.shape))
        return module.requires_grad_(False)
    except torch.OutOfMemoryError:
        raise ValueError(f"The model does not fit into the memory of {device}.") from None


def _check_device(config: ModelConfig, device: str) -> None:
    try:
        torch.zeros(1, device=device).item()
    except RuntimeError, AssertionError, ImportError:
        raise ValueError(f"This machine's torch has no device {device!r}. Use cpu, or cuda with a GPU.") from None
    needed = weight_bytes(config, whole_stage(config), 2 if config.dtype == "bf16" else 4, on_gpu=False).total
    free = available_memory()
    if device == "cpu" and needed > free:
        advice = "use a larger machine" if config.frozen == "nf4" else "--frozen nf4 needs less"
        if (config.dtype, config.frozen) == ("fp32", "model"):
            advice = f"--dtype bf16 needs half of it, and {advice}"
        raise ValueError(f"The model needs {size(needed)} of memory, and {size(free)} are free: {advice}.")
