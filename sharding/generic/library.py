"""Builds a model of transformers from its config, without memory. Only the installed library's own code can run."""

from __future__ import annotations

import json
import math
import os
import sys
import threading
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch import nn

from sharding.architecture import BALANCE_SWITCH, config_value
from sharding.packages import hide_torchao_warnings
from sharding.pretrained.transformers_version import UnfitModelError, check_transformers, installed_version

LEFT_OUT = ("auto_map", "custom_pipelines", "quantization_config", "transformers_version", "return_dict")
SPECIAL_FLOAT = "__float__"
"""JSON has no infinity, so transformers writes an object with this key."""
RECORDED = ("output_attentions", "output_hidden_states", BALANCE_SWITCH)
AS_IN_TRAINING = {"rescale_every": 0, "max_inference_chunksize": 1 << 40}
"""Outside of training, RWKV would scale its weights in place, and xLSTM would divide long texts by means of a cache."""
_ONE_THREAD = threading.RLock()


class BrokenConfigError(UnfitModelError):
    """transformers itself fails on the values of a config."""


@cache
def library() -> Any:
    """Import transformers. Raises ValueError if it is missing or too old."""
    check_transformers()
    os.environ["USE_HUB_KERNELS"] = "NO"  # some layers would download their kernels
    hide_torchao_warnings()
    import transformers

    return transformers


@contextmanager
def quietly() -> Iterator[None]:
    """Hide the library's advice, which is about calls that the user has not made.

    Only one thread is inside at a time, because the library builds models with torch's global generator and type.
    """
    logging = library().logging
    with _ONE_THREAD, warnings.catch_warnings(action="ignore"):
        level = logging.get_verbosity()
        logging.set_verbosity(logging.CRITICAL)
        try:
            yield
        finally:
            logging.set_verbosity(level)


def plain_config(content: Any) -> Any:
    """Return a config without what names code or places. `attn_implementation` can name a repository on the Hub."""
    if isinstance(content, list):
        return [plain_config(one) for one in content]
    if isinstance(content, float) and not math.isfinite(content):
        return {SPECIAL_FLOAT: json.dumps(content)}
    if not isinstance(content, Mapping) or set(content) == {SPECIAL_FLOAT}:
        return content
    return {
        name: plain_config(one)
        for name, one in content.items()
        if not (name in LEFT_OUT + RECORDED or str(name).startswith("_") or "_implementation" in str(name))
    }


def balance_switch(content: Mapping[str, Any]) -> dict[str, bool]:
    """Return the entry of a config.json that turns the auxiliary loss on or off, which `plain_config` removes."""
    switch = content.get(BALANCE_SWITCH, config_value(content, BALANCE_SWITCH))
    return {BALANCE_SWITCH: switch} if isinstance(switch, bool) else {}


def read_config(content: Mapping[str, Any]) -> Any:
    """Return transformers' object for the content of a config.json. Raises UnfitModelError for an unknown type."""
    known = library().CONFIG_MAPPING
    kind = content.get("model_type")
    if not isinstance(kind, str) or kind not in known:
        advice = "Tessera never runs a model's own code" if content.get("auto_map") else "a later version may"
        raise UnfitModelError(f"transformers {installed_version()} does not know its type {kind!r:.60}, and {advice}")
    return known[kind].from_dict(known[kind]._decode_special_floats(plain_config(content)))


def model_class(config: Any) -> Any:
    """Return the class of the language model that transformers builds of a config. Raises UnfitModelError."""
    transformers = library()
    mappings = (transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING, transformers.MODEL_FOR_CAUSAL_LM_MAPPING)
    classes = [mapping[type(config)] for mapping in mappings if type(config) in mapping]
    # A name that the library does not have is a former one, or that of the model's own code.
    named = [name for name in config.architectures or () if name in transformers.__all__]
    classes = [one for one in classes if not named or one.__name__ in named]
    if not classes or config.is_encoder_decoder:
        raise UnfitModelError(f"it is a {named[0] if named else config.model_type}, and no causal language model")
    return classes[0]


def empty_model(content: Mapping[str, Any], dtype: torch.dtype = torch.float32) -> Any:
    """Return the whole model on the meta device, with its dropout off. Raises UnfitModelError."""
    with quietly():
        config = read_config(content)
        config.update({name: value for name, value in AS_IN_TRAINING.items() if hasattr(config, name)})
        kind = model_class(config)
        if config.model_type == "rwkv":  # its layers would download a kernel, whatever USE_HUB_KERNELS says
            vars(sys.modules[kind.__module__])["load_wkv_cuda_kernel"] = lambda length: None
        with torch.device("meta"):
            return kind._from_config(config, dtype=dtype, experts_implementation="eager").eval()


def layers_path(model: Any) -> str:
    """Return the name of the list of the text decoder's layers. Raises UnfitModelError."""
    count = getattr(model.config.get_text_config(), "num_hidden_layers", None)
    names = {module: name for name, module in model.named_modules()}
    for holder in (model.get_decoder(), model):
        for one in holder.modules():
            if isinstance(one, nn.ModuleList) and len(one) == count:
                return str(names[one])
    raise UnfitModelError("its layers are not in one list")


def compute_buffers(model: Any, device: str) -> None:
    """Give values to the buffers that no file has, such as rotary frequencies, as `from_pretrained` does.

    They become plain attributes, because DeepSpeed would round buffers to the type of the parameters.
    """
    places = [
        (module, name)
        for module in model.modules()
        for name in module._non_persistent_buffers_set
        if module._buffers.get(name) is not None
    ]
    for module, name in places:
        module._buffers[name] = torch.zeros(module._buffers[name].shape, dtype=module._buffers[name].dtype)
    for module in model.modules():
        module._is_hf_initialized = type(module) in (nn.Linear, nn.Embedding)  # skipping these saves most of the time
    with quietly(), torch.random.fork_rng(devices=[]):
        model.initialize_weights()
    for module, name in places:
        # Rotary positions that depend on the length register their buffer again, so it has to remain one.
        is_dynamic = any(kind in str(getattr(module, "rope_type", "")) for kind in ("dynamic", "longrope"))
        (module._buffers if is_dynamic else vars(module))[name] = module._buffers.pop(name).to(device)
