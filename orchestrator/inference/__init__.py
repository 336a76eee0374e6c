"""The extension that uses a model: the gateway with its API, its clients, and evaluations."""
