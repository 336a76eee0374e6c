"""Worlds of the step protocol whose first fault hits a chosen phase.

Imports: actors.steps, orchestrator.simulation, orchestrator.simulation.steps.
"""
