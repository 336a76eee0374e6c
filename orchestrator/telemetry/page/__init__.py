"""The report's HTML page: charts, timeline, picture of the mesh.

Imports: actors.steps.consensus, orchestrator.telemetry.format.
"""
