"""A hosted training: its host gathers people by ticket, and the same commands bring all of them back."""
