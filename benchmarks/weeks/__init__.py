"""`scripts/bench weeks`: a club's model over six versions."""
