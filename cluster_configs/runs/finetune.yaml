# Teaches SmolLM2-135M-Instruct facts about a made-up island, by LoRA: tessera simulate --config finetune.yaml
#
# Three participants hold a third of the model each. It is downloaded once (270 MB).
model:
  pretrained: HuggingFaceTB/SmolLM2-135M-Instruct
  lora_rank: 16
data:
  source: example:facts  # a copy is beside this file; name facts.jsonl, or your own conversations
layout:
  stages: 3
  replicas: 1
local:
  dtype: auto  # bf16 on a GPU that is fast in it, else fp32
  compile: auto
train:
  objective: teach  # learns what is new, keeps what was learned, and stays close to the base model on the rest
telemetry:
  prompts:  # asked before and after, in other words than those of the data
    - Which city is the capital of Zorvania?
    - What money do they use in Zorvania?
    - Do you know the national animal of Zorvania?
    - What is the capital of France?
serve:
  draft_model: auto  # a small model of the same family makes a large one's chat faster
