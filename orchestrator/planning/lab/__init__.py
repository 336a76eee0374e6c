"""Answers a lab that plans an open run: whether contributors are worth inviting, and what each side needs."""
