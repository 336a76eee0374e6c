"""Finds out from its config whether a model of transformers can be cut into stages, and what its layers cost."""
