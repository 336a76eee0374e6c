"""Inference in a terminal: generated text, conversations, and API keys."""
