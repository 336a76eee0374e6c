"""Runs a training run: launches the participants, monitors them, and finds runs that are active on this machine."""
