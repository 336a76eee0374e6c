"""Tokenizers, and the cache of tokenised corpora on disk."""
