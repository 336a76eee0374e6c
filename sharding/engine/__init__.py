"""One shard of a stage: DeepSpeed engine, gradient accumulation, export and import of the state.

DeepSpeed owns parameters, optimizer state and their partitioning. This package accumulates the gradients, because
DeepSpeed assumes that forward and backward passes alternate, and fails silently in a pipeline.

- Gradients, hashes and states list whole fp32 parameters in the model's order. So replicas with different devices, ZeRO
  stages and compute types average together. In return, rank 0 collects a state for its participant.
- A single rank without offload has nothing to partition, and starts without DeepSpeed; see `single_rank.py`.
- The loss is computed for a chunk of tokens at a time, so a large vocabulary's logits never exist whole.
- bf16 gets at least ZeRO stage 2 and fp32 gradients. Otherwise DeepSpeed would round the average, and replicas would
  differ.
- Updates use only correctly rounded operations, one at a time; torch's fused ones round differently on different
  processors. Muon's products are exact (in float64 on a CPU, from int8 slices on a GPU), so every replica computes
  them. Having one replica send its update would cost half an average, and another vote if it dies.
- Data parallel ranks split each microbatch, because ZeRO 3 needs its ranks in lockstep.
- The ranks' exchange of gradients is our own. DeepSpeed's and FSDP's belong to their backward passes, and would divide
  the sum in their own order, and not in the one that replicas share.
- Tensor parallel layers are our own. DTensor splits evenly, and DeepSpeed's version builds whole layers first. Ours
  take unequal parts; ranks that share a key/value head each compute it.

- A frozen embedding stays in the machine's memory. Only the rows of a microbatch's tokens go to the card.
- With `local.activation_checkpointing=true`, microbatches wait for their gradients in the machine's memory, unless the
  card has room to spare. The last stage keeps the inputs of its blocks there, too. Rows of varying length can take up
  to twice the estimate there. Without checkpointing, they leave the card only when that is nearly full, and the
  estimate counts them on the card.
- With `local.zero_stage=3 local.offload=cpu`, the stage is built in the machine's memory, and each pass fetches the
  weights that it needs. Without `model.frozen`, the estimate is then an upper bound, because DeepSpeed decides how many
  it keeps.
"""
