"""Codecs encode tensors at the boundary between two stages as arrays for messages, and decode them.

With two stages, each machine sends in only one direction, so the direction with more bits sets the speed.

Emulated links never change the default codec.
"""
