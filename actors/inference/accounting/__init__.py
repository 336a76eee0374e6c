"""What participants keep for gateways: signed counts of served tokens, the owner's API keys, and the tokenizer.

Pure, like the step protocol. See docs/howto/credit.md.
"""
