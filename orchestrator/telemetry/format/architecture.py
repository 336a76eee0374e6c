"""What a plan and the start of a run say about a model that is computed with transformers' modules.

Besides its built-in decoder, Tessera can train other architectures through transformers. These sentences tell the user
what such a model consists of, and which features it cannot use.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from orchestrator.telemetry.format.text import count
from sharding.architecture import Architecture, LayerKind, Role
from sharding.config import ModelConfig
from sharding.plan.flops import active_parameters


def architecture_lines(model: ModelConfig) -> Iterator[str]:
    """Yield whole sentences; none for a model in the built-in decoder."""
    if (arch := model.generic) is None:
        return
    yield (
        f"The architecture {arch.model_type} works: a tiny copy of it, cut after every layer, equals the whole model. "
        f"Every machine needs transformers {model.transformers_version}."
    )
    layers = Counter((_label(arch.kinds[kind]), count(arch.kinds[kind].size)) for kind in arch.layers)
    yield f"Its layers: {', '.join(f'{n} × {label} of {size} parameters' for (label, size), n in layers.items())}."
    if arch.has_towers:
        yield "Only its text part is trained and served. An export copies the other parts from the pretrained model."
    if arch.has_router and model.layer_costs:
        yield f"Time follows from the {count(active_parameters(model))} active parameters, and memory from all."
    if arch.has_router:
        is_fused = any(tensor.role is Role.EXPERTS for kind in arch.kinds for tensor in kind.tensors)
        adapters = " The routed experts get no adapters." if model.lora_rank and is_fused else ""
        yield _routers(model, has_bias=arch.has_balancing_bias) + adapters
    if arch.width != model.hidden_size:
        yield f"{arch.width:,} values of each token travel between stages, for a hidden size of {model.hidden_size:,}."
    if arch.id_layers > 1:
        yield f"Its first {arch.id_layers} layers must be on the first stage, because they read the token ids."
    if not arch.can_pack:
        yield "Its layers cannot keep several texts in one row apart, so conversations are not packed."
    if not arch.has_cache:
        yield "Stages cannot use its cache, so `generate` and `serve` compute the whole text again for each token."
    if arch.unreached and not model.lora_rank:
        yield _unreached(arch)


def _label(kind: LayerKind) -> str:
    """Return the name of a kind of layer, with its experts if it has any."""
    label = kind.label.replace("_", " ")
    experts = max(tensor.experts for tensor in kind.tensors) if kind.tensors else 0
    if not (experts or any(tensor.role is Role.ROUTER for tensor in kind.tensors)):
        return label
    mixture = f"{experts or 'a mixture of'} experts"
    return mixture if label == "moe" else f"{label} with {mixture}"


def _unreached(arch: Architecture) -> str:
    sentence = f"No gradient reaches {', '.join(arch.unreached)}, so that does not learn."
    if arch.dense_tokens:
        return f"{sentence} It chooses what a token sees in texts of more than {arch.dense_tokens:,} tokens."
    return sentence


def _routers(model: ModelConfig, *, has_bias: bool) -> str:
    if not model.train_routers:
        return "The routers of its experts are frozen."
    if not model.balance_strength:
        return "The routers of its experts learn, and nothing balances their load."
    method = "a bias with the rate" if has_bias else "an auxiliary loss with the weight"
    return f"The routers of its experts learn, and {method} {model.balance_strength:g} balances their load."
