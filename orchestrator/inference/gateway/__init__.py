"""The OpenAI API in front of a run's stages: HTTP, API keys, and text. See docs/howto/serve.md."""
