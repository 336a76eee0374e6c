"""What `transform` computes with: the prediction of tensors, and few bits for the coefficients that are left.

Prediction and basis follow from sums over the messages, which replicas average with the gradient. So they
count each microbatch once, reach joiners and checkpoints, and need no message between stages. With K channels, a
boundary adds up to 2 K (K + 2,050) values to an average. `tessera plan` counts these and the processor time to learn.
"""
