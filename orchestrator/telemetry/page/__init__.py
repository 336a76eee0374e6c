"""The report's HTML page: charts, timeline, picture of the mesh."""
