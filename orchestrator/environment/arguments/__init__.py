"""Keeps tickets and other secrets in a command's arguments from being shown, whichever extensions are there."""
