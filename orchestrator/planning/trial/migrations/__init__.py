"""Reads the trials that earlier releases have stored."""
