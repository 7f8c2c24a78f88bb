"""Chooses the releases for a costly test of stored data: one for each form that the data has had.

A *form* is what remains of a fixture without its numbers: the names of its files, the keys of all JSON in them, and the
texts of their pickles, which name keys and classes. Two releases with the same form take the same path through the loader.
"""

import io
import pickletools
import re
import tarfile
import zipfile
from collections.abc import Iterator, Sequence
from itertools import takewhile
from pathlib import Path

import pytest

FIXTURES = Path(__file__).resolve().parents[1] / "compat/fixtures"
_JSON_KEY = re.compile(rb'"([ -!#-\[\]-~]{1,200})\\*": ?')
_VERSION = re.compile(rb'"(?:format|format_version|torchft_plus)\\*": ?\\*"?\d+')
_ID = re.compile(r"[0-9a-f-]{12,}|\d+")
_ZIP_END = re.compile(rb"(?<=PK\x05\x06.{18})", re.DOTALL)


def one_of_each_form(releases: Sequence[str], archive: str, folder: str, *arguments: str) -> list[object]:
    """Return a test's parameters: the newest of ``releases`` for each form of ``folder`` in ``archive``, and ``arguments``.

    CI runs only the last release.
    """
    newest = {form_of(FIXTURES / release / archive, folder): release for release in releases}
    return [
        pytest.param(release, *arguments, marks=[] if release == releases[-1] else [pytest.mark.long])
        for release in newest.values()
    ]


def form_of(archive: Path, folder: str) -> frozenset[tuple[str, str]]:
    """Return each file in ``folder`` with each of its names. ``expected.json`` is the oracle, and not stored data."""
    with tarfile.open(archive) as tar:
        files = {
            entry.name: tar.extractfile(entry).read()
            for entry in tar
            if entry.isfile() and Path(entry.name).is_relative_to(folder) and entry.name != "./expected.json"
        }
    assert files, f"{archive} has nothing in {folder}"
    return frozenset(
        (_ID.sub("", path), name) for path, data in files.items() for name in ("", *_names_in(path, data))
    )


def _names_in(path: str, data: bytes) -> Iterator[str]:
    yield from (_ID.sub("", key.decode()) for key in _JSON_KEY.findall(data))
    yield from (version.decode() for version in _VERSION.findall(data))
    for pickled in _pickles_in(path, data):
        texts = (value for _, value, _ in pickletools.genops(pickled) if isinstance(value, str))
        # After that class, torch's index only says where it was written. JSON is covered above.
        names = takewhile(lambda text: text != "StorageMeta", texts)
        yield from (_ID.sub("", name) for name in names if not name.startswith(("{", "[")))


def _pickles_in(path: str, data: bytes) -> Iterator[bytes]:
    if path.endswith(".metadata"):
        yield data
    # A file of torch's distributed checkpoint is a series of the archives that ``torch.save`` writes.
    for part in _ZIP_END.split(data) if data.startswith(b"PK") else ():
        if part:
            with zipfile.ZipFile(io.BytesIO(part)) as saved:
                for entry in saved.infolist():
                    if entry.filename.endswith("data.pkl"):
                        entry.CRC = None  # The writer has replaced local paths.
                        yield saved.read(entry)
