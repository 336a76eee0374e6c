"""Reads the zip archives in which chat programs hand out their exports."""

from __future__ import annotations

import zipfile
from collections.abc import Iterator
from dataclasses import replace
from typing import BinaryIO, cast

from orchestrator.data.formats.decompression import check_growth
from orchestrator.data.formats.export_files import BESIDE_CHATS, chats_in, ratings_path
from orchestrator.data.formats.formats import check_archive, read_file
from orchestrator.data.formats.reading import Reading
from orchestrator.data.formats.streams import seekable
from orchestrator.data.notes import Topic
from orchestrator.data.rows.documents import Document
from orchestrator.data.rows.limits import MAX_ROW_BYTES
from orchestrator.readers.chats.rating_files import read_ratings


def read_archive(stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[Document]:
    """Yield the chats in a zip archive, as which ChatGPT, Claude and WhatsApp hand out their exports."""
    with seekable(stream) as file:
        check_archive(file, path)
        with zipfile.ZipFile(file) as archive:
            sizes = {entry.filename: (entry.compress_size, entry.file_size) for entry in archive.infolist()}
            chats = chats_in(archive)
            for name in sorted(sizes.keys() - {*chats, *map(ratings_path, chats)}):
                reading.notes.add(Topic.LEFT, BESIDE_CHATS, name, int(not name.endswith("/")))
            for name in chats:
                check_growth(path, *sizes[name])
                rated = reading
                if (ratings := ratings_path(name)) in sizes:
                    check_growth(path, *sizes[ratings])
                    with archive.open(ratings) as member:
                        content = member.read(MAX_ROW_BYTES + 1)
                    rated = replace(reading, rated_down=read_ratings(content, f"{path}/{ratings}"))
                with archive.open(name) as member:
                    yield from read_file(cast(BinaryIO, member), field, f"{path}/{name}", rated)
