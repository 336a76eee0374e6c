"""What the driver finds out about a custom block, before any participant builds it.

measure.py       its parameters and costs, and the description that `model.block_layers` has
trials.py        how it mixes tokens
plain_layers.py  which of its layers are Tessera's own, so that they can be split and get adapters
"""
