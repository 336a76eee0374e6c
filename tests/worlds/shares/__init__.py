"""Trainings of several runs in virtual time, in which guests, sites and leaders try to collect the model."""
