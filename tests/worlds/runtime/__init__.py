"""Worlds of whole participants: the real runtime with its clock, network and shards replaced."""
