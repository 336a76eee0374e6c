"""Tries a user's codec at the start of a run: finds out what it sends, and refuses one that a run cannot use.

Receivers must know the dtypes and shapes of a message before it comes, so `described` records them from test inputs. A
codec's *ends* are its trained `sender` and `receiver` modules, if it has any. `flaw` looks for faults that would spoil
the training without an error.

Legend: B batch, T tokens, D hidden size, K channels between the sender and the receiver.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from sharding.codec_ends import CodecEnds
from sharding.codecs.custom import Decode, Encode, as_bytes, as_tuple, functions_of, type_name
from sharding.codecs.formats import CODECS, TYPE_BYTES, CodecDescription, Direction, StatedMessage, StatedTensor
from sharding.config import INT8, CodecConfig, ModelConfig
from sharding.model.learned_ends import SIDES, LearnedEnd, new_codec
from sharding.parts import PartError, find_part

BATCH = 3
SHORT_ROWS = (8, 24)
"""The lengths at which a codec shows how its tensors grow with the tokens. Trimmed rows have a multiple of 8."""
GRADIENT_OF_A_TOKEN = 0.02
"""About the size of the gradient at a boundary, times the tokens of a step, of which the loss is the mean."""
LATER_CALLS = (1, 10, 100, 1000, 10**4, 10**5, 10**6)
"""The amounts by which a codec's counters are advanced, to see what it does later in a run."""
REPEATED = "but a microbatch that is computed again must give the same: keep no state, and seed a generator of its own"


def described(
    codec: CodecConfig, model: ModelConfig, seq_len: int, layers: Sequence[int], *, is_open: bool = False
) -> tuple[CodecConfig, CodecEnds | None]:
    """Return the settings with the hash and the description of their custom codec, and its ends. Raises PartError.

    Args:
        codec: settings of the run.
        model: with a vocabulary size.
        seq_len: tokens of a full row.
        layers: the layer before each boundary.
        is_open: whether strangers send messages.
    """
    name = codec.custom_name
    source_hash = find_part("codec", name, codec.source_hash or None).source_hash
    part = new_codec(name, source_hash, codec.options, model)
    with _refusing(name), torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        _check_members(part)
        ends = None
        width = replace(model, codec_ends="").boundary_width
        if any(getattr(part, side, None) is not None for side in SIDES):
            sender, receiver = (LearnedEnd(part, side) for side in SIDES)
            width = _tried_ends(sender, receiver, model, min(seq_len, SHORT_ROWS[0]))
            ends = CodecEnds(name, source_hash, codec.options, width, tuple(layers), _sizes(sender), _sizes(receiver))
        if hasattr(part, "encode"):
            with torch.no_grad():
                messages = [_tried(*functions_of(part, direction), width, seq_len, is_open) for direction in Direction]
            description = CodecDescription(forward=messages[0], backward=messages[1])
        else:
            description = CodecDescription(rounding=getattr(part, "rounding", INT8.name))
    return replace(codec, source_hash=source_hash, description=description.as_values()), ends


def flaw(codec: CodecConfig, model: ModelConfig, seq_len: int, step_tokens: int) -> str:
    """Return a sentence on why a `described` codec would spoil the training without an error; empty if it would not.

    model: with the codec's ends.
    step_tokens: the tokens that a step trains on.
    """
    name = codec.custom_name
    part = new_codec(name, codec.source_hash, codec.options, model)
    if not hasattr(part, "encode"):
        return ""
    with _refusing(name), torch.no_grad():
        x_BTD = torch.randn(BATCH, seq_len, model.boundary_width, generator=torch.Generator().manual_seed(0))
        size = GRADIENT_OF_A_TOKEN / step_tokens
        if not _round_trip(part, Direction.FORWARD, x_BTD).any():
            return f"The codec {name!r} turns activations into zeros. Divide them by a scale, and send that along."
        if _loses_small_values(part, x_BTD, size):
            return (
                f"The codec {name!r} turns gradients into zeros: with {step_tokens:,} tokens in a step they are about "
                f"{size:.0e}, so the earlier stages would not learn. Divide them by a scale, such as the largest value "
                "of each token, and send that along."
            )
        if counter := _counter_that_matters(part, x_BTD):
            return f"The codec {name!r} gives other values as its attribute `{counter}` counts on, {REPEATED}."
    return ""


def _round_trip(part: Any, direction: Direction, x_BTD: Tensor) -> Tensor:
    encode, decode = functions_of(part, direction)
    return decode(*as_tuple(encode(x_BTD.clone()))).double()


def _loses_small_values(part: Any, x_BTD: Tensor, size: float) -> bool:
    """Whether less than half as much arrives of a small gradient as of a large one. Any loss at both sizes is fine."""
    small_BTD = _round_trip(part, Direction.BACKWARD, size * x_BTD) / size
    if not small_BTD.any():
        return True
    large_BTD = _round_trip(part, Direction.BACKWARD, x_BTD)
    # The length along the input shows what has become zero, and the cosine what has become noise.
    small, large = (float((y_BTD * x_BTD).sum()) for y_BTD in (small_BTD, large_BTD))
    if not large > 0:
        return False
    return small < large / 2 or small / float(small_BTD.norm()) < large / float(large_BTD.norm()) / 2


def _counter_that_matters(part: Any, x_BTD: Tensor) -> str:
    """Return the name of an attribute that counts calls and later changes the results; empty if there is none."""

    def results() -> list[Tensor]:
        return [_round_trip(part, direction, x_BTD[:1]) for direction in Direction]

    def counts() -> dict[str, float]:
        members = getattr(part, "__dict__", {}) | (dict(part.named_buffers()) if isinstance(part, nn.Module) else {})
        return {
            name: float(value)
            for name, value in members.items()
            if "." not in name and (type(value) in (int, float) or (isinstance(value, Tensor) and value.numel() == 1))
        }

    first = results()
    before = counts()
    results()
    for name, value in counts().items():
        if not value > before.get(name, value):
            continue
        for calls in LATER_CALLS:
            setattr(part, name, getattr(part, name) + calls)
            if not _is_same(first, results()):
                return name
    return ""


class _RefusedError(Exception):
    """A run cannot use a codec. The message continues a sentence that begins with the codec's name."""


@contextlib.contextmanager
def _refusing(name: str) -> Iterator[None]:
    try:
        yield
    except _RefusedError as error:
        raise PartError(f"The codec {name!r} {error}.") from None
    except Exception as error:  # whatever the user's code raises
        raise PartError(f"The codec {name!r} fails on a test input: {type(error).__name__}: {error}") from error


def _check_members(part: Any) -> None:
    """Refuse a codec whose methods, modules or parameters do not fit together."""
    for pair in (("encode", "decode"), ("encode_gradient", "decode_gradient")):
        if hasattr(part, pair[0]) != hasattr(part, pair[1]):
            raise _RefusedError(f"needs both {pair[0]} and {pair[1]}")
    misnamed = [name for name in dir(part) if re.fullmatch(r"encode_(grad|gradients|grads|backward)", name)]
    if misnamed and not hasattr(part, "encode_gradient"):
        raise _RefusedError(f"has {misnamed[0]}, which nothing would call. Name it encode_gradient")
    ends = [end for side in SIDES if (end := getattr(part, side, None)) is not None]
    if not hasattr(part, "encode") and (not ends or hasattr(part, "encode_gradient")):
        raise _RefusedError("needs the methods encode and decode, or modules called sender and receiver")
    if not all(isinstance(end, nn.Module) for end in ends):
        raise _RefusedError("must have torch modules as its sender and its receiver")
    if hasattr(part, "rounding") and (hasattr(part, "encode") or part.rounding not in CODECS):
        raise _RefusedError(f"may have one of {', '.join(CODECS)} as its rounding, in the place of encode and decode")
    held = [id(parameter) for end in ends for parameter in end.parameters()]
    if len(set(held)) < len(held):
        raise _RefusedError("shares a parameter between its sender and its receiver, which are on different machines")
    if any(id(parameter) not in held and parameter.requires_grad for parameter in _parameters(part)):
        raise _RefusedError("has parameters that would never learn: put them into its sender or its receiver")
    if not all(parameter.requires_grad and parameter.numel() for end in ends for parameter in end.parameters()):
        raise _RefusedError("has frozen or empty parameters, but all of them are trained: make those buffers")


def _parameters(part: object) -> Iterator[nn.Parameter]:
    for member in (part, *getattr(part, "__dict__", {}).values()):
        if isinstance(member, nn.Module):
            yield from member.parameters()
        elif isinstance(member, nn.Parameter):
            yield member


def _sizes(end: LearnedEnd) -> tuple[int, ...]:
    return tuple(parameter.numel() for parameter in end.parameters())


def _tried_ends(sender: LearnedEnd, receiver: LearnedEnd, model: ModelConfig, tokens: int) -> int:
    """Check the sender and the receiver on a test input, and return the number of channels between them."""
    x_BTD = torch.randn(BATCH, tokens, model.hidden_size, requires_grad=True)
    ids_BT = torch.randint(model.vocab_size, (BATCH, tokens))
    ids_BT[0, -1] = model.vocab_size - 1
    buffers = [buffer.clone() for end in (sender, receiver) for buffer in end.buffers()]
    z_BTK = sender(x_BTD, ids_BT)
    if z_BTK.ndim != 3 or z_BTK.shape[:2] != x_BTD.shape[:2] or not z_BTK.numel():
        raise _RefusedError(f"has a sender that makes {list(z_BTK.shape)} of {list(x_BTD.shape)}: change only channels")
    y_BTD = receiver(z_BTK, ids_BT)
    if y_BTD.shape != x_BTD.shape:
        raise _RefusedError(f"has a receiver that returns {list(y_BTD.shape)}, and not {list(x_BTD.shape)}")
    if not y_BTD.isfinite().all():
        raise _RefusedError("has a sender or a receiver that returns values which are not finite")
    again_BTD = receiver(sender(x_BTD, ids_BT), ids_BT)
    if not _is_same([y_BTD, *buffers], [again_BTD, *sender.buffers(), *receiver.buffers()]):
        raise _RefusedError(f"has a sender or a receiver that is random or changes a buffer, {REPEATED}")
    if torch.autograd.grad(y_BTD.sum(), x_BTD, allow_unused=True)[0] is None:
        raise _RefusedError("has a sender or a receiver that passes no gradient: round in encode, not there")
    return int(z_BTK.shape[-1])


def _tried(encode: Encode, decode: Decode, width: int, seq_len: int, is_open: bool) -> StatedMessage:
    """Check one direction's `encode` and `decode` on test inputs, and return the description of its messages."""
    x_BTD = torch.randn(BATCH, seq_len, width)
    first = [values.clone() for values in _encoded(encode, x_BTD)]
    decoded_BTD = _decoded(decode, first, x_BTD)
    # Padding is all zeros, gradients are tiny, and a few channels of activations are huge.
    for other_BTD in (torch.zeros_like(x_BTD), 1e-6 * x_BTD.flip(1), x_BTD.roll(1, 0).pow(5)):
        encoded = _encoded(encode, other_BTD)
        if _listed(encoded) != _listed(first):
            raise _RefusedError(
                f"returns {_listed(first)} for one input and {_listed(encoded)} for another, but receivers must know "
                "the types and shapes before a message comes"
            )
        _decoded(decode, encoded, other_BTD)
    if not _is_same([*first, decoded_BTD], [*_encoded(encode, x_BTD), _decoded(decode, first, x_BTD)]):
        raise _RefusedError(f"gives other values for the same input, {REPEATED}")
    single = _encoded(encode, x_BTD[:1])
    if [values.shape[1:] for values in single] != [values.shape[1:] for values in first]:
        raise _RefusedError("must encode each sequence by itself, but its shapes depend on their number")
    if is_open:
        _check_any_values(decode, first)
    return _stated(encode, decode, first, x_BTD)


def _encoded(encode: Encode, x_BTD: Tensor) -> tuple[Tensor, ...]:
    input_BTD = x_BTD.clone()
    encoded = as_tuple(encode(input_BTD))
    if not torch.equal(input_BTD, x_BTD):
        raise _RefusedError("writes to the tensor that it encodes, which the backward pass still needs")
    if not encoded or not all(isinstance(values, Tensor) and type_name(values) in TYPE_BYTES for values in encoded):
        raise _RefusedError("must return tensors of real numbers or truth values from encode, and nothing else")
    if not all(values.ndim and len(values) == len(x_BTD) and values.numel() for values in encoded):
        raise _RefusedError(
            f"returns {_listed(encoded)} for {list(x_BTD.shape)}, but each tensor needs the batch as its first "
            "dimension, and some values"
        )
    return encoded


def _decoded(decode: Decode, encoded: Sequence[Tensor], x_BTD: Tensor) -> Tensor:
    y_BTD = decode(*(values.clone() for values in encoded))
    if not isinstance(y_BTD, Tensor) or y_BTD.shape != x_BTD.shape:
        actual = list(y_BTD.shape) if isinstance(y_BTD, Tensor) else f"a {type(y_BTD).__name__}"
        raise _RefusedError(f"must decode to one tensor of the input's shape {list(x_BTD.shape)}, but returns {actual}")
    if not y_BTD.isfinite().all():
        kind = "a finite input" if x_BTD.any() else "zeros"
        raise _RefusedError(f"makes values that are not finite of {kind}")
    return y_BTD.clone()


def _check_any_values(decode: Decode, encoded: Sequence[Tensor]) -> None:
    """Refuse a codec whose `decode` fails on random bytes.

    An index that is out of range ends all work on a GPU, so no handler could save the receiver.
    """
    noise = []
    for values in encoded:
        most = 2 if values.dtype == torch.bool else 256
        random_bytes = torch.randint(most, as_bytes(values).shape, dtype=torch.uint8)
        noise.append(random_bytes.view(values.dtype).view(values.shape))
    try:
        decode(*noise)
    except Exception as error:
        raise _RefusedError(
            f"cannot decode arbitrary values ({type(error).__name__}), which strangers can send in an open run: "
            "clamp its indices"
        ) from error


def _stated(encode: Encode, decode: Decode, full: Sequence[Tensor], x_BTD: Tensor) -> StatedMessage:
    """Describe a message by comparing the tensors of full rows with those of shorter ones.

    Each tensor must either have values for each token, or the same shape for all lengths. Otherwise rows are padded to
    the full length.

    If rows of 8, 24 and 512 tokens give [B, 8, 64], [B, 24, 64] and [B, 512, 64], the tensor is `per_token` with the
    shape (64,). If they give [B, 4, 64], [B, 12, 64] and [B, 256, 64], the message is `padded_to` 512.
    """
    seq_len = x_BTD.shape[1]
    padded = tuple(StatedTensor(type_name(values), tuple(values.shape[1:]), per_token=False) for values in full)
    shorter = {}
    for tokens in (tokens for tokens in SHORT_ROWS if tokens < seq_len):
        try:
            shorter[tokens] = _encoded(encode, x_BTD[:, :tokens].contiguous())
            _decoded(decode, shorter[tokens], x_BTD[:, :tokens])
        except Exception:  # it is made for full rows
            return StatedMessage(padded, padded_to=seq_len)
    tensors = []
    for number, values in enumerate(full):
        per_token = values.shape[1:2] == (seq_len,)
        if shorter and all(len(others) == len(full) for others in shorter.values()):
            per_token &= all(others[number].shape != values.shape for others in shorter.values())
        tensors.append(StatedTensor(type_name(values), tuple(values.shape[1 + per_token :]), per_token))
    for tokens, encoded in shorter.items():
        expected = [(stated.dtype, stated.full_shape(BATCH, tokens)) for stated in tensors]
        if [(type_name(values), tuple(values.shape)) for values in encoded] != expected:
            return StatedMessage(padded, padded_to=seq_len)
    return StatedMessage(tuple(tensors))


def _listed(encoded: Sequence[Tensor]) -> str:
    return ", ".join(f"{type_name(values)}{list(values.shape)}" for values in encoded)


def _is_same(first: Sequence[Tensor], second: Sequence[Tensor]) -> bool:
    return len(first) == len(second) and all(
        map(torch.equal, map(as_bytes, first), map(as_bytes, second), strict=False)
    )
