"""`tessera trial`: trains a run's settings at a small size, beside plain models. See docs/howto/trial.md.

The control and each candidate get a search for their best learning rate. The control is also trained with a second
seed, which shows how much a loss differs by chance.
"""
