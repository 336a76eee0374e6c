"""Pretrained models in the format of Hugging Face: their files, settings and tensors.

When the Hub limits the rate of requests, Tessera waits as long as it is told, for up to five and a half minutes. A
download server that refuses a file after the Hub's redirect is asked again for a minute. A file counts as missing only
if the Hub has said so, or if it is not in the cache while the machine is offline: under `HF_HUB_OFFLINE=1`, or without
a network after the weights were downloaded.
"""
