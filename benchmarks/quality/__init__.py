"""`scripts/bench quality`: what all settings for homes together cost a new model, on English text."""
