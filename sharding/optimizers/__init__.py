"""SGD, AdamW, Muon, the outer step and custom optimizers, with equal bits on all machines where replicas need them."""
