"""The outside reference: a plain loop over transformers' own model, on the CPU. It imports nothing of Tessera.

Legend: S steps, M microbatches, B rows, T tokens, N the tokens of a microbatch, E experts, K experts of a token.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import Tensor, nn

from benchmarks.families.tiny_models import save_tiny_model
from benchmarks.local import cases
from benchmarks.local.cases import Training


@dataclass
class Curve:
    """The loss and the gradient's norm of each step."""

    losses: list[float] = field(default_factory=list)
    norms: list[float] = field(default_factory=list)


def write_start(training: Training, folder: Path) -> None:
    """Write the model into `folder / "model"`, and with LoRA an adapter into `folder / "adapter"`."""
    sizes = {"num_hidden_layers": 2, "tie_word_embeddings": False} | cases.MODELS.get(training.family, {})
    save_tiny_model(training.family, folder / "model", **sizes | dict(training.changes))
    if training.lora_rank:
        import peft

        torch.manual_seed(0)
        config = peft.LoraConfig(r=training.lora_rank, target_modules="all-linear", init_lora_weights=False)
        model = transformers.AutoModelForCausalLM.from_pretrained(folder / "model")
        peft.get_peft_model(model, config).save_pretrained(str(folder / "adapter"))


def load_start(training: Training, folder: Path) -> Any:
    """Load what `write_start` has written."""
    model = transformers.AutoModelForCausalLM.from_pretrained(folder / "model", dtype=torch.float32)
    if not training.lora_rank:
        return model
    import peft

    return peft.PeftModel.from_pretrained(model, folder / "adapter", is_trainable=True, torch_device="cpu").eval()


def random_samples(training: Training) -> Tensor:
    """Return token ids [S, M, B, T + 1]. About every sixth one begins a document."""
    generator = torch.Generator().manual_seed(0)
    shape = (cases.STEPS, cases.MICROBATCHES, training.rows, training.tokens + 1)
    ids = torch.randint(cases.SEPARATOR + 1, 64, shape, generator=generator)
    return ids.masked_fill(torch.rand(shape, generator=generator) < 1 / 6, cases.SEPARATOR)


def decay_groups(parameters: Iterable[Tensor]) -> list[dict[str, Any]]:
    """Return an optimizer's groups, in which only matrices decay."""
    by_decay = defaultdict(list)
    for parameter in parameters:
        by_decay[cases.WEIGHT_DECAY if parameter.ndim > 1 else 0.0].append(parameter)
    return [{"params": held, "weight_decay": decay} for decay, held in by_decay.items()]


def train(model: Any, samples_SMBT: Tensor, separator: int | None) -> Curve:
    """Train the model in place. With a `separator`, each document has a forward pass of its own."""
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(decay_groups(trained), cases.LR, cases.BETAS, cases.EPS)
    balance = _Balance(model)
    curve = Curve()
    for microbatches in samples_SMBT:
        optimizer.zero_grad(set_to_none=False)
        total = 0.0
        for rows_BT in microbatches:
            logits = _logits(model, rows_BT[:, :-1], separator)
            loss = nn.functional.cross_entropy(logits, rows_BT[:, 1:].flatten())
            torch.autograd.backward((loss + balance.end_microbatch()) / len(microbatches))
            total += loss.item() / len(microbatches)
        curve.losses.append(total)
        curve.norms.append(float(nn.utils.clip_grad_norm_(trained, cases.MAX_GRAD_NORM)))
        optimizer.step()
        balance.end_step()
    return curve


def _logits(model: Any, ids_BT: Tensor, separator: int | None) -> Tensor:
    batches = [ids_BT]
    if separator is not None:
        starts = [[place for place in range(1, len(row)) if row[place] == separator] for row in ids_BT]
        batches = [text[None] for row, cuts in zip(ids_BT, starts, strict=True) for text in row.tensor_split(cuts)]
    return torch.cat([model(input_ids=batch, use_cache=False).logits.flatten(0, 1) for batch in batches])


class _Balance:
    """Balances experts by DeepSeek-V3's bias where routers have one, and else by Switch Transformer's loss."""

    def __init__(self, model: nn.Module) -> None:
        self._choices: dict[Any, list[tuple[Tensor, Tensor]]] = defaultdict(list)
        self._step_loads: dict[Any, Tensor] = {}
        for name, module in model.named_modules():
            if name.endswith("mlp.gate") and any(parameter.requires_grad for parameter in module.parameters()):
                module.register_forward_hook(self._note)

    def _note(self, router: nn.Module, _: Any, returned: tuple[Tensor, Tensor, Tensor]) -> None:
        logits_NE, _, chosen_NK = returned
        self._choices[router].append((logits_NE, chosen_NK))

    def end_microbatch(self) -> Tensor | float:
        """Count the loads of the passes since the last call, and return their auxiliary loss."""
        losses = []
        for router, choices in self._choices.items():
            logits_NE, chosen_NK = map(torch.cat, zip(*choices, strict=True))
            tokens, experts = logits_NE.shape
            load_E = chosen_NK.flatten().bincount(minlength=experts)
            if hasattr(router, "e_score_correction_bias"):
                self._step_loads[router] = self._step_loads.get(router, 0) + load_E
            else:
                losses.append(experts * (load_E / tokens * logits_NE.softmax(1).mean(0)).sum())
        self._choices.clear()
        return cases.BALANCE * torch.stack(losses).mean() if losses else 0.0

    def end_step(self) -> None:
        """Move each bias against the load of its expert."""
        for router, load_E in self._step_loads.items():
            router.e_score_correction_bias += cases.BALANCE * (load_E.sum() - len(load_E) * load_E).sign()
        self._step_loads.clear()
