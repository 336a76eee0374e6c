"""The shape of the tree: import rules, cycles, and what the docs name."""
