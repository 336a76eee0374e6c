"""Reads what the clubs of earlier releases have put into their stores."""
