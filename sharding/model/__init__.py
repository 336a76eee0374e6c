"""The decoder as torch modules, one for each stage, and the loss.

A custom block is treated as follows.

- Parameters, FLOPs and activations are measured on the meta device, for plans, partitions, the memory check and the
  report. Routing needs values, so such a block is measured on the CPU with constant weights that take no memory.
- Its constructor runs with a seed from `train.seed` and the layer. Parameters that it leaves empty, and those of
  `tessera.nn`, get Llama's initial values. Buffers are built again in each process, and not saved.
- Tensor parallelism splits its plain layers (`sharding.custom_block`). All ranks compute the rest alike, so each has
  the whole gradient of those parameters.
- A parameter that a microbatch does not use has a gradient of zero.
- Matrices and stacks of them have weight decay. Muon takes the matrices; stacks and vectors have AdamW.
"""
