"""The weights of a pretrained model as torch's tensors. Each is downloaded when it is needed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from sharding.architecture import Stored
from sharding.pretrained.model_tensors import ModelTensors
from sharding.pretrained.stage_tensors import required_tensor, stored_place
from sharding.pretrained.stored import MemoryTensor, TensorSource, expert_matrix
from sharding.pretrained.value_types import PLAIN, TRANSPOSED, to_floats

TORCH_TYPES = {"F32": torch.float32, "BF16": torch.bfloat16, "F16": torch.float16}
TYPES = tuple(TORCH_TYPES.values())


class PretrainedWeights(ModelTensors):
    """The weights of `model.pretrained`, by our names for them. All methods raise PretrainedError."""

    def stored(self, name: str, shape: Sequence[int]) -> TensorSource:
        """Return a parameter without reading its values, unless the files have them in another order."""
        place = stored_place(self._model, name, shape)
        tensor = required_tensor(self._model, self.find, place.name, place.shape)
        if place.expert is not None:
            if tensor.dtype == TRANSPOSED:
                return expert_matrix(tensor, place.expert)
            tensor = expert_matrix(tensor, place.expert)
        return in_memory(held_value(read_whole(tensor), place)) if place.transposed or place.terms else tensor

    def read(self, name: str, shape: Sequence[int]) -> Tensor:
        """Return a whole parameter in the type that its file has."""
        return read_whole(self.stored(name, shape))


def held_value(stored: Tensor, place: Stored) -> Tensor:
    """Return the parameter for a tensor of the files. Of one with all experts, `stored` is a single matrix."""
    if not place.terms:
        return stored.T.contiguous() if place.transposed else stored
    # Split the values into terms that add up to them, so that the stage can hold fp32 values in bf16.
    rest = stored.flatten().float()
    terms = []
    for _ in range(place.terms - 1):
        terms.append(rest.bfloat16().float())
        rest = rest - terms[-1]
    return torch.cat([*terms, rest])


def tensor_rows(source: TensorSource) -> Iterator[tuple[range, Tensor]]:
    """Yield all rows of a tensor, some at a time. They have its own type, or fp32 if it is quantised."""
    for rows, items in source.pieces():
        shape = torch.Size((len(rows), *source.shape[1:]))
        if source.dtype in TORCH_TYPES:
            yield rows, torch.from_numpy(items.view("u1")).view(TORCH_TYPES[source.dtype]).view(shape)
        else:
            yield rows, torch.from_numpy(to_floats(items, source.dtype))[: shape.numel()].view(shape)


def read_whole(source: TensorSource) -> Tensor:
    """Return all values of a tensor, in the type that `tensor_rows` gives them."""
    whole = torch.empty(source.shape or (1,), dtype=TORCH_TYPES.get(source.dtype, torch.float32), device="cpu")
    for rows, values in tensor_rows(source):
        whole[rows.start : rows.stop] = values
    return whole.view(source.shape)


def in_memory(values: Tensor) -> MemoryTensor:
    """Return a tensor of one of TYPES in the form that the tensors of files have."""
    dtype = next(name for name, known in TORCH_TYPES.items() if known is values.dtype)
    items = values.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().view(PLAIN[dtype])
    return MemoryTensor(dtype, tuple(values.shape), items)
