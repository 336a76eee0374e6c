"""The model: its partition into stages, and the computation of one stage."""
