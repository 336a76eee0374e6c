"""`tessera trial`: trains a run's settings at a small size, beside plain models. See docs/howto/trial.md."""
