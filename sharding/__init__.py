"""The model: its partition into pipeline stages, and the computation of one stage. It knows nothing of the network.

Begin with `plan/partition.py` for the split, `engine/engine.py` for training, and `generation/decoder.py` for decoding.
"""
