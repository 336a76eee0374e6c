"""Writes the token files beside it, with megatron-core 0.16.1 and datatrove 0.10.1.

These libraries are large, and no test imports them. To write the files again, install them and run this script.
"""

import contextlib
import shutil
import tempfile
from pathlib import Path

import numpy as np
import tokenizers

HERE = Path(__file__).parent
END = "<|endoftext|>"
WORDS = ["roses", "need", "sun", "and", "water", "but", "little", "salt"]
TEXTS = [" ".join(WORDS[(seed * at) % len(WORDS)] for at in range(3 + seed * 7 % 20)) for seed in range(12)]


def write_tokenizer() -> tokenizers.Tokenizer:
    made = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: id for id, word in enumerate(WORDS)}, WORDS[0]))
    made.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    made.add_special_tokens([END])
    made.save(str(HERE / "tokenizer.json"), pretty=False)
    return made


def write_megatron(folder: Path, documents: list[list[int]], dtype: type, sentences: int) -> None:
    from megatron.core.datasets.indexed_dataset import IndexedDatasetBuilder

    folder.mkdir(exist_ok=True)
    builder = IndexedDatasetBuilder(str(folder / "web_text_document.bin"), dtype=dtype)
    for document in documents:
        builder.add_document(document, [len(piece) for piece in np.array_split(document, sentences)])
    builder.finalize(str(folder / "web_text_document.idx"))


def write_datatrove(folder: Path, end: str | None) -> None:
    from datatrove.data import Document
    from datatrove.pipeline.tokens.tokenizer import DocumentTokenizer

    with tempfile.TemporaryDirectory() as output:
        step = DocumentTokenizer(output, "tokenizer.json", eos_token=end, shuffle_documents=False)
        step.run(Document(text, str(number)) for number, text in enumerate(TEXTS))
        shutil.copytree(output, folder, dirs_exist_ok=True)


if __name__ == "__main__":
    tokenizer = write_tokenizer()
    plain = [encoding.ids for encoding in tokenizer.encode_batch(TEXTS)]
    ended = [[*ids, tokenizer.token_to_id(END)] for ids in plain]
    write_megatron(HERE / "megatron_uint16", ended, np.uint16, sentences=1)
    write_megatron(HERE / "megatron_int32_sentences_without_ends", plain, np.int32, sentences=2)
    with contextlib.chdir(HERE):  # datatrove writes the tokenizer's path into its metadata
        write_datatrove(HERE / "datatrove", END)
        write_datatrove(HERE / "datatrove_without_ends", None)
