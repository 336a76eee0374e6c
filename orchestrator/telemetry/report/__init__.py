"""`report.json`: totals, steps, and when each participant was present."""
