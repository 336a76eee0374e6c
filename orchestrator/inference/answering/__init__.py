"""What a driver does for a run that answers requests: its gateway, API keys, and serving records."""
