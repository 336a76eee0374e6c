"""Files of text, JSON and Parquet, also compressed, from this machine or any fsspec URL."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from orchestrator.data.corpus.conversations import Document
from orchestrator.data.corpus.file_search import find_files
from orchestrator.data.corpus.formats import check_name, read_file
from orchestrator.data.digest import digest, digest_all
from orchestrator.data.errors import DataError


class TextFiles:
    """The files that a source names, sorted by path. `formats.FORMATS` says how each is read."""

    def __init__(self, source: str, field: str) -> None:
        """Find the files. Raises DataError when there are none, or one is of a format that cannot be read."""
        self._field = field
        with readable(f"data.source '{source}'"):
            self._file_system, self._found = find_files(source)
        if not self._found:
            raise DataError(f"data.source '{source}' matches no file; check the path.")
        for file in self._found:
            check_name(file.path)

    def __iter__(self) -> Iterator[Document]:
        """Yield the documents file by file. Raises DataError when a file cannot be read or parsed."""
        for file in self._found:
            with readable(file.path), self._file_system.open(file.path, "rb") as stream:
                yield from filter(None, read_file(stream, self._field, file.path))

    def stamp(self) -> str | None:
        """Hash path, size and content mark of every file; None if one has no mark (HTTP, memory)."""
        if not all(file.mark for file in self._found):
            return None
        return digest(self._field, digest_all(f"{file.path} {file.size} {file.mark}" for file in self._found))


def read_whole(source: str) -> bytes:
    """Return the content of one file, decompressed. Raises DataError when it cannot be read."""
    with readable(source):
        file_system, found = find_files(source)
        if len(found) != 1:
            raise DataError(f"'{source}' is no file.")
        with file_system.open(found[0].path, "rb", compression="infer") as stream:
            content: bytes = stream.read()
            return content


@contextmanager
def readable(place: str) -> Iterator[None]:
    """Turn errors of file systems into a DataError that names the place."""
    try:
        yield
    except DataError:
        raise
    except ImportError as error:
        raise DataError(f"{place} needs another package: {error} (S3: pip install s3fs).") from error
    except Exception as error:  # each file system and decompressor of fsspec has its own errors
        raise DataError(
            f"{place} cannot be read ({type(error).__name__}: {error}); check the address, the access "
            "rights and the file itself."
        ) from error
