"""Cuts a model of transformers into stages, without code for any one family."""
