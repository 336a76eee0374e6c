"""`tessera tokenize` writes a corpus as shards of token ids."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group
from orchestrator.cli.shared_flags import (
    add_config_arguments,
)


def declare(commands: Commands) -> None:
    """Declare the command."""
    tokenize = commands.add(
        "tokenize",
        _tokenize,
        "Write a corpus as shards of token ids, of which each participant reads only what it uses.",
        "tessera tokenize texts shards data.tokenizer=gpt2",
        "tessera tokenize web_text_document.bin shards data.tokenizer=gpt2",
        "tessera tokenize 's3://bucket/texts/*.jsonl.zst' s3://bucket/shards data.tokenizer=bpe data.vocab_size=32768",
        "tessera tokenize s3://bucket/texts s3://bucket/shards data.tokenizer=gpt2 ray.address=auto",
        group=Group.PREPARATION,
    )
    tokenize.add_argument("source", metavar="SOURCE", help="texts, conversations or token ids, as data.source")
    tokenize.add_argument("url", metavar="URL", help="new folder or fsspec URL; the same again continues")
    add_config_arguments(tokenize)


def _tokenize(options: argparse.Namespace, console: Console) -> int:
    from checkpoint.storage.written_paths import meant_path
    from orchestrator.config.job_files import check_outside_job
    from orchestrator.config.loading import load
    from orchestrator.data.config import NO_CORPUS
    from orchestrator.run.tokenizing import tokenize
    from tessera.dry_run import check_preparation, print_settings
    from tessera.own_parts import prepared
    from tessera.runs import check_address

    for argument in (options.source, options.url):
        if argument.startswith("data.") and "=" in argument:
            raise ValueError(
                f"{argument} is a setting; write it after source and URL, as in `tessera tokenize texts shards`."
            )
    if any("=" not in argument for argument in options.set):
        raise ValueError("tokenize takes one SOURCE and one URL; put a pattern in quotes: 'texts/*.txt'.")
    config = load(options.config, options.set, layers=[{"data": {"source": options.source, "mix": []}}])
    if any(setting.startswith(("data.source=", "data.mix=")) for setting in options.set):
        raise ValueError("tokenize reads SOURCE; leave data.source and data.mix out.")
    url = meant_path(options.url, "URL")
    if config.data.source == NO_CORPUS or not url.strip():
        raise ValueError("tokenize needs a SOURCE to read and a URL to write to.")
    check_outside_job("URL", url)
    if options.dry_run:
        check_preparation(config)
        if config.ray.address:
            check_address(config)
        return print_settings(config)
    tokenize(prepared(config, places=()), url, console)
    return 0
