"""Dense tensors keep their bits, and no codec accepts arrays that it cannot have made."""

from __future__ import annotations

import gc
import weakref

import numpy as np
import pytest
import torch

from sharding.codecs.base import Codec
from sharding.codecs.boundary import build_boundary
from sharding.codecs.shared_memory import share_memory
from sharding.config import CodecConfig, ModelConfig


def dense(model_dtype: str = "fp32", sent: str = "model") -> Codec:
    return build_boundary(CodecConfig(name="dense", dtype=sent), ModelConfig(dtype=model_dtype)).forward


def test_fp32_is_sent_as_float32() -> None:
    tensor = torch.tensor([[1.0, -0.0]])
    (array,) = dense().encode(tensor)
    assert (array.dtype, array.shape) == (np.float32, (1, 2)) and array.tobytes() == np.array(
        [[1.0, -0.0]], np.float32
    ).tobytes()


def test_bf16_is_sent_as_uint16() -> None:
    # 1 is sign 0, exponent 127, mantissa 0: 0x3F80. -2 is sign 1, exponent 128: 0xC000.
    codec = dense("bf16")
    (array,) = codec.encode(torch.tensor([1.0, -2.0], dtype=torch.bfloat16))
    assert (array.dtype, array.shape) == (np.uint16, (2,)) and array.tolist() == [0x3F80, 0xC000]
    assert codec.decode((array,)).tolist() == [1.0, -2.0]


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_a_dense_tensor_keeps_every_bit_also_in_read_only_arrays(dtype: str) -> None:
    codec = dense(dtype)
    tensor = torch.randn(2, 3, 32).to(torch.float32 if dtype == "fp32" else torch.bfloat16)
    (array,) = codec.encode(tensor)
    assert (array.dtype.name, array.shape) == ("float32" if dtype == "fp32" else "uint16", (2, 3, 32))
    array = array.copy()
    array.flags.writeable = False
    decoded = codec.decode((array,))
    assert decoded.dtype == tensor.dtype and torch.equal(decoded, tensor)


def test_a_model_in_fp32_can_send_bf16() -> None:
    codec = dense(sent="bf16")
    (array,) = codec.encode(torch.tensor([1.0, 1.001]))
    assert array.dtype == np.uint16
    decoded = codec.decode((array,))
    assert decoded.dtype == torch.float32 and decoded.tolist() == [1.0, 1.0]


def test_encoded_arrays_are_contiguous() -> None:
    turned = torch.arange(6.0).reshape(2, 3).t()
    (array,) = dense().encode(turned)
    assert array.flags.c_contiguous and array.tolist() == [[0, 3], [1, 4], [2, 5]]


def test_encoding_detaches_the_tensor_and_does_not_copy_it() -> None:
    tensor = torch.ones(3, requires_grad=True)
    (array,) = dense().encode(tensor)
    with torch.no_grad():
        tensor[0] = 5.0
    assert array[0] == 5.0, "the same memory"


CODES, RANGES, OFFSETS = np.zeros((2, 64), np.uint8), np.zeros((2, 1), np.uint16), np.zeros((2, 1), np.uint8)


@pytest.mark.parametrize(
    ("name", "arrays", "says"),
    [
        ("dense", (), "expects one float32 array, but got nothing"),
        ("dense", (np.zeros(2, np.float64),), "expects one float32 array, but got float64"),
        ("dense", (np.zeros(2, np.float32), np.zeros(2, np.int8)), "but got float32.2., int8.2."),
        ("quantized", (), "expects int8 codes .* but got nothing"),
        ("quantized", (np.zeros((), np.uint8), RANGES, OFFSETS), "expects int8 codes"),
        ("quantized", (CODES,), "but got uint8.2, 64."),
        ("quantized", (CODES, RANGES, OFFSETS[:1]), "but got .* uint8.1, 1."),
        ("quantized", (CODES, RANGES.astype(np.float16), OFFSETS), "but got .* float16"),
        ("quantized", (CODES[:, :0], RANGES, OFFSETS), "but got uint8.2, 0."),
    ],
)
def test_arrays_of_another_type_shape_or_number_are_refused(
    name: str, arrays: tuple[np.ndarray, ...], says: str
) -> None:
    codec = dense() if name == "dense" else build_boundary(CodecConfig("quantized"), ModelConfig()).forward
    with pytest.raises(ValueError, match=says):
        codec.decode(arrays)


def test_read_only_arrays_are_not_copied() -> None:
    array = np.arange(4, dtype=np.float32)
    array.flags.writeable = False
    tensor = share_memory(array)
    assert tensor.data_ptr() == array.__array_interface__["data"][0]
    writable = np.zeros(2, np.float32)
    assert share_memory(writable).data_ptr() == writable.__array_interface__["data"][0]
    turned = np.arange(6, dtype=np.float32).reshape(2, 3).T
    assert share_memory(turned).tolist() == [[0, 3], [1, 4], [2, 5]]
    empty = np.zeros((2, 0), np.float32)
    empty.flags.writeable = False
    assert share_memory(empty).shape == (2, 0)


def test_a_tensor_keeps_the_memory_of_its_array_alive() -> None:
    array = np.arange(4, dtype=np.float32)
    array.flags.writeable = False
    kept, tensor = weakref.ref(array), share_memory(array)
    del array
    gc.collect()
    assert kept() is not None and tensor.tolist() == [0, 1, 2, 3]
