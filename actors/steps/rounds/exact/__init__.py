"""Exact steps and rounds: each microbatch counts once at every stage, so lost work is done again."""
