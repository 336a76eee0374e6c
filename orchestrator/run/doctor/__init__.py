"""`tessera doctor`: checks whether this machine can take part in a run."""
