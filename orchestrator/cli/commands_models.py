"""The commands that list, export, ask, evaluate or serve a model."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.completion import complete_run, complete_with
from orchestrator.cli.declaring import (
    ADDRESS_HELP,
    OWNER_HELP,
    Subcommands,
    above_zero,
    add_command,
    add_config_arguments,
    add_version_choice,
    is_one_word,
)
from orchestrator.inference.commands.generate import add_sampling_flags


def add_commands(commands: Subcommands) -> None:
    """Declare the commands of this module."""
    _add_checkpoints(commands)
    _add_export(commands)
    _add_generate(commands)
    _add_chat(commands)
    _add_eval(commands)
    _add_write(commands)
    _add_serve(commands)
    _add_keys(commands)


def _add_checkpoints(commands: Subcommands) -> None:
    checkpoints = add_command(
        commands,
        "checkpoints",
        _checkpoints,
        "List checkpoints and explain what is wrong with damaged ones.",
        "tessera checkpoints outputs/checkpoints --verify",
    )
    checkpoints.add_argument("url", help="folder, file:// or s3:// URL")
    checkpoints.add_argument("--verify", action="store_true", help="read every byte and compare it with its checksum")
    checkpoints.add_argument(
        "--rights", action="store_true", help="instead, try whether this machine's key can save, overwrite and delete"
    )
    checkpoints.add_argument("--json", action="store_true", help="print JSON")


def _checkpoints(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.artifacts.checkpoint_list import show_checkpoints, show_rights

    if options.rights:
        return show_rights(options.url, as_json=options.json, console=console)
    return show_checkpoints(options.url, verify=options.verify, as_json=options.json, console=console)


def _add_export(commands: Subcommands) -> None:
    export = add_command(
        commands,
        "export",
        _export,
        "Write a trained model as a folder for transformers.",
        "tessera export outputs/checkpoints my-model",
        "tessera export outputs/checkpoints my-adapter --adapter",
        "tessera export s3://bucket/run my-model --commit 500 --dtype bf16",
    )
    _add_checkpoint_choice(export)
    export.add_argument("folder", nargs="?", default="", metavar="FOLDER", help="new or empty folder")
    lora = export.add_mutually_exclusive_group()
    lora.add_argument("--merge", action="store_true", help="LoRA: add the adapter to the weights (default)")
    lora.add_argument("--adapter", action="store_true", help="LoRA: write only the adapter, for peft")
    export.add_argument(
        "--dtype",
        choices=("auto", "original", "fp32", "bf16", "fp16"),
        default="auto",
        help="type of the weights; original is the base model's (default: original if it loses nothing, else fp32)",
    )
    export.add_argument(
        "--shard-gb", type=above_zero(float), default=2.0, metavar="GB", help="size of a file at most (default: 2)"
    )
    export.add_argument(
        "--for-gguf",
        action="store_true",
        help="for llama.cpp's converter, if the model was trained with document masks",
    )
    export.add_argument("--overwrite", action="store_true", help="replace the model in a folder that is not empty")
    sealed = export.add_argument_group("sealed checkpoints", "Their trustees consent with `tessera trustee approve`.")
    sealed.add_argument(
        "--wait", type=above_zero(float), default=600.0, metavar="SECONDS", help="for approvals (default: 600)"
    )
    by_files = sealed.add_mutually_exclusive_group()
    by_files.add_argument("--withdraw", action="store_true", help="take back your open requests, and export nothing")
    by_files.add_argument("--request", default="", metavar="FILE", help="write the request to a file, and end")
    by_files.add_argument(
        "--approval", action="extend", nargs="+", default=[], metavar="FILE", help="files that trustees have sent back"
    )
    export.set_defaults(finish_parsing=_take_folder)


def _take_folder(options: argparse.Namespace, rest: list[str]) -> list[str]:
    if not options.folder and is_one_word(rest):
        options.folder = rest[0]
        return []
    if not options.folder and not options.withdraw:
        raise argparse.ArgumentTypeError("export needs a FOLDER")
    return rest


def _export(options: argparse.Namespace, console: Console) -> int:
    _choose_version(options)
    if options.withdraw:
        from orchestrator.artifacts.export.asking import withdraw_requests

        console.print(withdraw_requests(options.checkpoints))
        return 0
    from orchestrator.cli.commands.export import export_command

    return export_command(options, console)


def _add_generate(commands: Subcommands) -> None:
    generate = add_command(
        commands,
        "generate",
        _generate,
        "Let a trained or a pretrained model write text.",
        "tessera generate outputs/checkpoints --prompt 'Once upon a time'",
        "tessera generate outputs/checkpoints --prompt 'Who are you?' --temperature 0 --before",
        "tessera generate HuggingFaceTB/SmolLM2-135M-Instruct --prompt 'Who are you?' --system 'Answer briefly.'",
        "tessera generate --run 1217-093000-otter --prompt 'Who are you?'",
    )
    generate.add_argument("--prompt", default="", metavar="TEXT", help="text to continue, or a question; - reads stdin")
    form = generate.add_mutually_exclusive_group()
    form.add_argument("--chat", action="store_true", help="use the chat template (default if it has or learned one)")
    form.add_argument("--raw", action="store_true", help="continue the prompt as it is")
    _add_writer_choice(generate)
    generate.set_defaults(finish_parsing=_require_model)


def _require_model(options: argparse.Namespace, rest: list[str]) -> list[str]:
    if options.run is None and (options.checkpoints is None or options.address):
        raise argparse.ArgumentTypeError("generate needs CHECKPOINTS, or --run with its --address")
    return rest


def _generate(options: argparse.Namespace, console: Console) -> int:
    _choose_version(options)
    if options.run is not None:
        from orchestrator.inference.terminal.generate_run import generate_with_run

        return generate_with_run(options, console)
    from orchestrator.inference.terminal.generate import generate_command

    return generate_command(options, console)


def _add_chat(commands: Subcommands) -> None:
    text = "Have a conversation with your club's model, a checkpoint or an export."
    _add_writer_choice(
        add_command(commands, "chat", _chat, text, "tessera chat", "tessera chat --version 1", "tessera chat my-model")
    )


def _chat(options: argparse.Namespace, console: Console) -> int:
    if options.checkpoints:
        _choose_version(options)
    from orchestrator.inference.terminal.chat import chat_command

    return chat_command(options, console)


def _add_eval(commands: Subcommands) -> None:
    command = add_command(
        commands,
        "eval",
        _eval,
        "Measure a model's loss on a file, or run tasks of lm-evaluation-harness.",
        "tessera eval outputs/checkpoints --file held-out.jsonl",
        "tessera eval --run club --tasks arc_easy,piqa --limit 200",
    )
    _add_checkpoint_choice(command, "; or a model's folder or name on the Hub", optional=True)
    add = command.add_argument
    run = add("--run", nargs="?", const="", metavar="RUN", help="ask the stages of a run (default: the newest)")
    complete_with(run, complete_run)
    add("--address", default="", help=ADDRESS_HELP)
    add("--grant", default="", metavar="FILE", help="from `tessera trustee grant`, if the run's head is sealed")
    add("--file", action="append", default=[], help="texts or conversations, as data.source; may be repeated")
    add("--field", default="text", metavar="NAME", help="the field or column that has the text (default: text)")
    add("--tasks", action="append", default=[], metavar="A,B", help="tasks of lm-eval; they need the extra `eval`")
    add("--include-path", metavar="FOLDER", help="where your own tasks are")
    add("--num-fewshot", type=int, metavar="N", help="solved examples before each question (default: the task's)")
    add("--apply-chat-template", action="store_true", help="ask the questions of tasks as a chat")
    add("--limit", type=above_zero(int), metavar="N", help="only the first examples, conversations or windows")
    add(
        "--window",
        type=above_zero(int),
        metavar="N",
        help="tokens of context (default: 2,048 in plain text, else all)",
    )
    add("--no-base", action="store_true", help="leave the base model out")
    add("--report", default="", metavar="FOLDER", help="the report that gets the results (default: the run's)")
    add("--json", action="store_true", help="print JSON")
    add("--device", default="cpu", help="for a model in this process, such as cuda (default: cpu)")
    add("--dtype", choices=("fp32", "bf16"), default="fp32", help="bf16 needs half the memory")


def _eval(options: argparse.Namespace, console: Console) -> int:
    _choose_version(options)
    from orchestrator.inference.evaluation.runner import eval_command

    return eval_command(options, console)


def _add_write(commands: Subcommands) -> None:
    command = add_command(
        commands,
        "write",
        _write,
        "Let a model write questions on a document, or rewordings of corrections, as data for fine-tuning.",
        "tessera write handbook.pdf",
        "tessera write my-prompts.txt --prompts --model HuggingFaceTB/SmolLM2-135M-Instruct",
    )
    add = command.add_argument
    add("file", metavar="FILE", help="a document or conversations, as data.source")
    add("--output", default="", metavar="FILE", help="the new file (default: beside FILE, as *.model-written.jsonl)")
    add("--field", default="text", metavar="NAME", help="the field or column that has the text (default: text)")
    add("--prompts", action="store_true", help="each line is a prompt: write the answers, for data.ordinary")
    writer = command.add_mutually_exclusive_group()
    run = writer.add_argument("--run", default="", help="whose stages write, and see the text (default: the newest)")
    complete_with(run, complete_run)
    writer.add_argument("--model", default="", help="a folder or a name on the Hub, which writes in this process")
    add("--address", default="", help=ADDRESS_HELP)
    add("--device", default="cpu", help="for --model, such as cuda (default: cpu)")


def _write(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.writing.writer import write_command

    return write_command(options, console)


def _add_serve(commands: Subcommands) -> None:
    serve = add_command(
        commands,
        "serve",
        _serve,
        "Answer requests with a model whose stages are spread over participants, without training.",
        "tessera serve outputs/1217-093000-otter",
        "tessera serve HuggingFaceTB/SmolLM2-135M-Instruct layout.replicas=2",
        "tessera serve s3://bucket/checkpoints ray.address=auto",
    )
    serve.add_argument(
        "source",
        nargs="?",
        default="",
        metavar="SOURCE",
        help="a run's output folder, its checkpoints, or a pretrained model (default: those of the config)",
    )
    add_config_arguments(serve)
    serve.add_argument(
        "--commit", type=int, metavar="N", help="of the checkpoint (default: the best one, or else the newest)"
    )
    serve.add_argument("--base", default="", metavar="MODEL", help="where a fine-tuning's pretrained model is now")
    serve.add_argument("--verbose", action="store_true", help="print every event as each participant reports it")


def _serve(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.inference.commands.serve import serve_command

    return serve_command(options, options.command_line, console)


def _add_keys(commands: Subcommands) -> None:
    keys = add_command(
        commands,
        "keys",
        _keys,
        "Make, list and revoke the API keys of your runs and clubs.",
        "tessera keys new alice",
        "tessera keys list",
        "tessera keys revoke alice",
    )
    keys.add_argument("action", choices=("new", "list", "revoke", "confirm"), help="`confirm` turns a restored key on")
    keys.add_argument("name", nargs="?", default="", metavar="NAME", help="under which the key's tokens are counted")
    keys.add_argument("--file", default="", metavar="FILE", help="as serve.keys_file (default: one for all your runs)")
    keys.add_argument("--json", action="store_true", help="list them as JSON")
    run = keys.add_argument("--run", default="", metavar="RUN", help="then tell this run, whose driver has ended")
    complete_with(run, complete_run)
    keys.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    keys.add_argument("--address", default="", help=ADDRESS_HELP)
    keys.set_defaults(finish_parsing=_take_key_name)


def _take_key_name(options: argparse.Namespace, rest: list[str]) -> list[str]:
    if not options.name and is_one_word(rest):
        options.name = rest[0]
        return []
    return rest


def _keys(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.inference.terminal.keys import keys_command

    return keys_command(options, console)


def _add_checkpoint_choice(command: argparse.ArgumentParser, more: str = "", *, optional: bool = False) -> None:
    command.add_argument(
        "checkpoints",
        nargs="?" if optional else None,
        metavar="CHECKPOINTS",
        help=f"their folder or URL, one of them, or a run's output folder{more}",
    )
    command.add_argument(
        "--commit",
        "--step",
        type=int,
        metavar="N",
        help="the checkpoint of this step (default: the best one, or else the newest)",
    )
    add_version_choice(command, "the one that answers")
    command.add_argument(
        "--base", default="", metavar="MODEL", help="where model.pretrained is now: a folder, or a name on the Hub"
    )


def _add_writer_choice(generate: argparse.ArgumentParser) -> None:
    _add_checkpoint_choice(generate, "; or a model's folder or name on the Hub", optional=True)
    run = generate.add_argument(
        "--run", nargs="?", const="", metavar="RUN", help="ask the stages of a run that answers (default: the newest)"
    )
    complete_with(run, complete_run)
    generate.add_argument("--address", default="", help=ADDRESS_HELP)
    generate.add_argument("--max-tokens", type=above_zero(int), metavar="N", help="default: 256, within the context")
    add_sampling_flags(generate)
    generate.add_argument("--system", default="", metavar="TEXT", help="system message of the chat template")
    generate.add_argument("--before", action="store_true", help="use the pretrained model that the run started from")
    generate.add_argument("--device", default="cpu", help="torch's name, such as cuda (default: cpu)")
    generate.add_argument("--dtype", choices=("fp32", "bf16"), default="fp32", help="bf16 needs half the memory")
    generate.add_argument(
        "--frozen",
        choices=("model", "bf16", "int8", "int6", "nf4"),
        help="hold the weights so (default: as in the training)",
    )


def _choose_version(options: argparse.Namespace) -> None:
    from orchestrator.club.operate.version_choice import choose_version

    choose_version(options)
