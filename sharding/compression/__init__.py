"""The codecs that send fewer bits than a tensor has. Only a run with such a codec imports them.

Prediction and basis follow from sums over the messages, which replicas average with the gradient. So they
count each microbatch once, reach joiners and checkpoints, and need no message between stages. With K channels, a
boundary adds up to 2 K (K + 2,050) values to an average. `tessera plan` counts these and the processor time to learn.

`transform` learns its predictions and its basis during the training. A GPU usually does that itself, and a holder does
it beside the next round. With local steps or rounded averages, the codec learns less often. An outdated prediction of
gradients can make a run diverge, so with local steps the codec does not predict gradients if `averaging.growth` is 0 or
above 0.125.

The table of `codec.predicted_ids` takes 8 bytes for each id and channel, or 100 MB for a boundary of `open_3b.yaml`.

For a boundary of width D, each step of a calibration averages about 2 D (D + 1,025) integer sums. The time to compute
the basis grows with D cubed, which `tessera plan` omits. Its loss was measured only at width 576.

A pretrained model needs all its channels, and the activations of some tokens are far larger than those of the others.
So `transform` keeps all channels of such a model, and sends those tokens in bf16.

With a codec that rounds, two correct training runs drift apart. Replicas add gradients in another order, so sooner or
later a value is rounded to another code.

With exact rounds, `transform` may learn nothing from a round that has lost a member, so constant churn can freeze its
basis.
"""

HOOK_MODULES = ("sharding.compression.codec_hooks",)
