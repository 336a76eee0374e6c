"""SGD, AdamW, Muon and the outer step, with equal bits on all machines where replicas need them.

At a round's end, a GPU computes its replica's difference, rounds it, and takes the built-in outer step, in pieces. The
processor decodes and adds what arrives. A shard first tries whether its GPU gets the processor's bits. If not, it says
so and leaves everything to the processor.

The processor does everything if the GPU is Apple's or the optimizer is offloaded. It rounds if `averaging.bits` is 16,
the participant has several GPUs, or its stage has fewer than 8.4 million parameters. It takes the outer step of a
custom outer optimizer, and where memory cannot be pinned, as under WSL.

With Apple's GPU, the CPU updates the weights. That GPU has no float64 and flushes very small numbers to zero, so that
replicas would differ.
"""
