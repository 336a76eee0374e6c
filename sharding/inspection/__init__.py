"""Finds out from its config whether a model of transformers can be cut into stages, and what its layers cost.

Tessera makes a narrow copy of the model with random weights. The copy has all the layers and settings of the real one,
with windows of four tokens. It is cut after every layer, which covers every layout, and compared with the uncut copy in
logits, gradients and cached decoding. The same copy shows whether packing and drafts are exact. Then each kind of layer
runs at its real size on tensors without memory, which gives its FLOPs, activations and cache. All this takes between a
few seconds and half a minute.
"""

HOOK_MODULES = (
    "sharding.inspection.context_trial",
    "sharding.inspection.dropout_trial",
    "sharding.inspection.ignored_values",
    "sharding.inspection.inspection",
    "sharding.inspection.new_model",
    "sharding.inspection.tensors",
)
