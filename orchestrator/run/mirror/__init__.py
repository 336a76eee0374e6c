"""Brings the checkpoints that the nodes of a Ray cluster keep into the folder of the run's driver."""
