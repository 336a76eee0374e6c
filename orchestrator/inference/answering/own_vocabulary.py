"""Finds a run's tokenizer and chat template on this machine."""

from __future__ import annotations

from checkpoint.storage.store import Store
from orchestrator.artifacts.export.base_model import GENERATION_CONFIG, base_file, end_ids
from orchestrator.artifacts.saved.saved_tokenizer import (
    borrows_template,
    is_chat_model,
    load_tokenizer,
    resumes_a_chat_model,
)
from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import NO_CORPUS
from orchestrator.data.errors import DataError
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.model_tokenizer import read_tokenizer
from orchestrator.data.tokens.tokenised import chosen_tokenizer
from orchestrator.data.tokens.tokenizer import ByteTokenizer
from orchestrator.inference.gateway.vocabulary import Vocabulary, sampling_defaults


def own_vocabulary(config: RunConfig) -> Vocabulary:
    """Return the vocabulary by the corpus, the resumed checkpoint or the model. Raises ValueError."""
    data = config.data
    model = config.model
    if not config.serve.only and data.source != NO_CORPUS:
        tokens = OpenTokens(data, config.train)()
        tokenizer = ChatTokenizer(tokens.tokenizer)
        is_chat = (
            tokens.description.conversations is not None
            or resumes_a_chat_model(config, tokens.tokenizer)
            or (tokenizer.has_own_template and model.is_pretrained and not borrows_template(config, tokens.tokenizer))
        )
    elif config.checkpoint.resumed is not None:
        store = Store.open(config.checkpoint.resume)
        tokenizer = load_tokenizer(store, data)
        is_chat = is_chat_model(store, model, data, tokenizer)
    else:
        tokenizer = ChatTokenizer(ByteTokenizer() if data.tokenizer == "bytes" else chosen_tokenizer(data).parse())
        is_chat = tokenizer.has_own_template and model.is_pretrained
    if data.tokenizer_hash not in ("", tokenizer.tokenizer.fingerprint):
        raise DataError(f"data.tokenizer={data.tokenizer} is not the tokenizer of the run.")
    tokenizer = tokenizer.of_model(model, is_chat=is_chat)
    base = model if model.pretrained and data.tokenizer == model.pretrained else None
    defaults = sampling_defaults(base_file(base, GENERATION_CONFIG) | {"max_tokens": config.serve.chat_tokens})
    return Vocabulary(tokenizer, end_ids(base, tokenizer.stop_ids), is_chat, defaults)


def draft_model_problem(source: str, vocabulary: Vocabulary) -> str:
    """Return a line for the user if `serve.draft_model` cannot be found or has another tokenizer, else nothing."""
    probe = "Do both tokenizers cut these 12 words alike?\n    Grüße, 世界!".encode()
    try:
        is_same = (
            read_tokenizer(source).parse().encode(probe).tolist()
            == vocabulary.tokenizer.tokenizer.encode(probe).tolist()
        )
    except ValueError as error:
        return f"No drafts come from a model: {str(error).replace('data.tokenizer', 'serve.draft_model')}"
    return "" if is_same else f"serve.draft_model={source} has another tokenizer, so its drafts will be useless."
