"""What the export of a model with a custom block needs: the block's source, and the modules that run it.

A *custom block* is a layer that the user has written. `export_model` copies its source into the export, where it has to
run without Tessera. So `ExportedBlock` imports that copy as transformers would, and checks on a small example that it
computes the same. This is the only part of an export that imports torch.
"""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
import sys
import tempfile
import uuid
from collections.abc import Iterator, Mapping, Sequence
from importlib import resources
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import nn

from orchestrator.artifacts.export.new_folder import ExportError
from orchestrator.artifacts.export.safetensors_files import Weight
from orchestrator.artifacts.export.trained_parts import with_trained_parts
from sharding.block_layers import MODEL_TYPE
from sharding.block_source import ENTRY, LAYERS_MODULE
from sharding.config import ModelConfig
from sharding.custom_block.trials import BlockTrials, outputs
from sharding.model.own_block import INDEX, new_block, seeded, takes_index
from sharding.model.tolerance import is_near
from sharding.parts import find_part
from sharding.pretrained.stage_tensors import stored_place

MODULE = "modeling_block"
BLOCK_MODULE = "block"


class ExportedBlock:
    """The code of a trained model's block.

    Raises ValueError if the block is missing or has changed, or if its exported copy would not compute the same.
    """

    def __init__(self, model: ModelConfig, seq_len: int) -> None:
        self.model = with_trained_parts(model, seq_len)
        """The model with the description of its block, which a checkpoint may lack."""
        assert self.model.custom is not None
        self._layers = self.model.custom
        self._different_layers = range(model.num_layers if takes_index(self.model) else 1)
        if self._layers.not_exported:
            raise self._refusal(self._layers.not_exported)
        self.files = {f"{name}.py": _template(name) for name in (MODULE, LAYERS_MODULE)}
        """The modules of the export, by their file names."""
        self.files[f"{BLOCK_MODULE}.py"] = find_part("block", model.block).source()
        try:
            with _imported(self.files) as (layers, block):
                self._settings = [field.name for field in dataclasses.fields(layers.ModelConfig)]
                is_same = all(self._is_same(layers, block, layer, seq_len) for layer in self._different_layers)
        except Exception as error:  # the user's code may raise anything
            raise self._refusal(f"its copy without Tessera fails with {error!r}") from error
        if not is_same:
            raise self._refusal("its copy without Tessera computes something else, so its source does not say all")

    def _refusal(self, reason: str) -> ExportError:
        return ExportError(f"The block {self.model.block!r} cannot be exported, because {reason}.")

    def _settings_of(self, model: ModelConfig) -> dict[str, Any]:
        return {name: getattr(model, name) for name in self._settings}

    def _is_same(self, layers: ModuleType, module: ModuleType, layer: int, seq_len: int) -> bool:
        """Compare the copy with a small block, if one can be computed here. Raises what the copy raises."""

        def example(block: nn.Module, model: ModelConfig, tokens: int) -> tuple[Any, ...]:
            x_BTD = torch.randn(1, tokens, model.hidden_size)
            return model, dict(block.named_parameters(remove_duplicate=False)), x_BTD, outputs(block.eval(), x_BTD)

        size = self._layers.kind(layer).size
        trials = BlockTrials(self.model, layer, size, self.model.block_flops, seq_len, len(self._different_layers))
        if (result := trials.first_result(example)) is None:
            return True
        model, parameters, x_BTD, wanted_BTD = result
        index = {INDEX: layer} if takes_index(model) else {}
        with seeded(layer):
            copy = getattr(module, ENTRY)(
                layers.ModelConfig(**self._settings_of(model)), **model.block_options, **index
            )
        if dict(copy.named_parameters(remove_duplicate=False)).keys() != parameters.keys():
            return False
        copy.load_state_dict(parameters, strict=False)
        return is_near(outputs(copy.eval(), x_BTD), wanted_BTD)

    def config(self) -> dict[str, Any]:
        """Return the entries of config.json. With a type of its own, no program mistakes the model for a Llama."""
        layers = range(self.model.num_layers)
        return {
            "architectures": ["BlockForCausalLM"],
            "model_type": MODEL_TYPE,
            "auto_map": {"AutoConfig": f"{MODULE}.BlockConfig", "AutoModelForCausalLM": f"{MODULE}.BlockForCausalLM"},
            "sliding_window": None,
            "block_model": self._settings_of(self.model),
            "block_takes_index": takes_index(self.model),
            "block_is_tokenwise": [self._layers.kind(layer).is_tokenwise for layer in layers],
            "block_layers": self.model.block_layers,
        }

    def tied_weights(self, weights: Sequence[Weight]) -> Iterator[Weight]:
        """Yield a tied parameter under its further names. A checkpoint has it once, and transformers asks for each."""
        by_name = {weight.name: weight for weight in weights}
        for layer in range(self.model.num_layers):
            with torch.device("meta"):
                block = new_block(self.model, layer)
            first_names: dict[int, str] = {}
            for name, parameter in block.named_parameters(remove_duplicate=False):
                stored = stored_place(self.model, f"layers.{layer}.{name}", parameter.shape).name
                if (first := first_names.setdefault(id(parameter), stored)) != stored:
                    yield dataclasses.replace(by_name[first], name=stored)


def _template(module: str) -> str:
    """Return the source of a module of the export. It is kept as text, since Tessera does not need transformers."""
    return resources.files(__package__).joinpath(f"{module}.py.txt").read_text()


@contextlib.contextmanager
def _imported(files: Mapping[str, str]) -> Iterator[tuple[ModuleType, ModuleType]]:
    """Import the layers and the block of an export as transformers will: as modules of a package."""
    name = f"exported_{uuid.uuid4().hex}"
    with tempfile.TemporaryDirectory() as folder:
        for file, text in files.items():
            Path(folder, file).write_text(text, encoding="utf-8")
        package = sys.modules[name] = ModuleType(name)
        package.__path__ = [folder]
        try:
            yield importlib.import_module(f"{name}.{LAYERS_MODULE}"), importlib.import_module(f"{name}.{BLOCK_MODULE}")
        finally:
            for module in [module for module in sys.modules if module.partition(".")[0] == name]:
                del sys.modules[module]
