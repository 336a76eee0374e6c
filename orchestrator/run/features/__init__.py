"""What a driver does beside launching and watching. Each feature reaches it through the hooks of `feature.py`."""
