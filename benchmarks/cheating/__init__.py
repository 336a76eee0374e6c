"""`scripts/bench cheating`: how soon wrong work is caught, what it costs the model, and what checks cost."""
