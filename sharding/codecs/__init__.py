"""Codecs encode tensors at the boundary between two stages as arrays for messages, and decode them."""
