model: {block: shifted, block_options: {gain: 0.5}, hidden_size: 8, num_layers: 2, num_heads: 2, num_kv_heads: 1, intermediate_size: 8}
layout: {stages: 2, replicas: 1, max_model_share: 1}
train: {steps: 6, seq_len: 16, num_microbatches: 2, microbatch_size: 2, validation_microbatches: 1}
data: {source: corpus.txt, tokenizer: bytes}
codec: {name: dense}
checkpoint: {url: checkpoints, interval: 3}
