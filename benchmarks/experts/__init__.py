"""`scripts/bench experts`: the speed of trained experts beside transformers, their balance, and what they gain."""
