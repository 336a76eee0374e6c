"""`scripts/bench pipeline`: the speed of a pipeline on one machine, and that of its peers."""
