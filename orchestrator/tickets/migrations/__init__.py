"""Reads the rosters that earlier releases have stored."""
