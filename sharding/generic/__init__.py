"""Cuts a model of transformers into stages, without code for any one family.

Every stage runs the model's own `forward`, so masks, positions and scalings are those of transformers. The layers of
earlier stages are skipped, and the pass ends where the next stage begins (`sharding/generic/shell.py`). Linear layers,
the embedding and the head are replaced by Tessera's, which bring adapters, quantised weights and the loss in chunks.
Both kinds of stage are a `StageModule`.

The check writes a description of all tensors (`sharding/architecture.py`), which travels in tickets and checkpoints. So
a joiner needs no file of the model to build its stage, and downloads, transfers and exports work without transformers.

The check before a run works on a CPU with nine tokens. It cannot find a fault that only a GPU kernel or many tokens
have.

Without drafts, a cache is reused only if all of it is the beginning of the next prompt.

In a model with drafts, layers with a sliding window keep all keys.
"""

HOOK_MODULES = ("sharding.generic.generic_stage", "sharding.generic.initialization", "sharding.generic.library")
