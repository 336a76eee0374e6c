"""Pretrained models in the format of Hugging Face: their files, settings and tensors."""
