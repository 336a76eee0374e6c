"""`scripts/bench finetune`: a real pretrained model, beside transformers and peft."""
