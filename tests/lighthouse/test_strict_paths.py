"""The queries agree with pathlib on working storage, and raise the errors of broken storage."""

import errno
import os
from pathlib import Path
from unittest import mock

import pytest

from lighthouse.common import strict_paths

QUERIES = ("exists", "is_dir", "is_file", "is_symlink")


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "step-1/shards").mkdir(parents=True)
    for name in ("file", ".hidden", "[a]", "step-1/model", "step-1/shards/model-0"):
        (tmp_path / name).touch()
    for name, target in (("latest", "step-1"), ("dangling", "missing"), ("loop", "loop")):
        (tmp_path / name).symlink_to(target)
    return tmp_path


def failing(function, number):
    return mock.patch.object(os, function, side_effect=OSError(number, os.strerror(number)))


@pytest.mark.parametrize("query", QUERIES)
def test_a_query_agrees_with_pathlib(folder, query):
    paths = [*folder.iterdir(), folder / "missing", folder / "file/below", folder / "nul\0"]
    assert list(map(getattr(strict_paths, query), paths)) == list(map(getattr(Path, query), paths))


def test_a_search_agrees_with_pathlib(folder):
    for root in (folder, folder / "latest", folder / "missing", folder / "file", folder / "loop"):
        for pattern in ("*", "step-*", "file", "missing", "[[]a]", "*/model", "step-1/*/*-[0-9]"):
            assert sorted(strict_paths.glob(root, pattern)) == sorted(root.glob(pattern))
        for pattern in ("*", "*model*"):
            assert sorted(strict_paths.rglob(root, pattern)) == sorted(root.rglob(pattern))


def test_a_name_without_wildcards_does_not_match_a_dangling_link(folder):
    assert list(strict_paths.glob(folder, "dangling")) == []


@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE, errno.EACCES])
def test_a_query_raises_a_storage_error(folder, number):
    for query in (*QUERIES, "lexists"):
        with failing("stat", number), pytest.raises(OSError, match=os.strerror(number)):
            getattr(strict_paths, query)(folder)


@pytest.mark.parametrize(
    ("search", "function", "number"),
    [
        (lambda folder: strict_paths.glob(folder, "*"), "listdir", errno.ESTALE),
        (lambda folder: strict_paths.glob(folder, "*"), "listdir", errno.EACCES),
        (lambda folder: strict_paths.glob(folder, "file"), "stat", errno.ESTALE),
        (lambda folder: strict_paths.rglob(folder, "*"), "stat", errno.ESTALE),
        (lambda folder: strict_paths.rglob(folder, "*"), "scandir", errno.ESTALE),
        (strict_paths.names, "listdir", errno.EIO),
        (strict_paths.walk, "scandir", errno.EIO),
    ],
)
def test_a_search_raises_a_storage_error(folder, search, function, number):
    with failing(function, number), pytest.raises(OSError, match=os.strerror(number)):
        list(search(folder))


def test_what_is_not_a_folder_is_empty(folder):
    for root in (folder / "missing", folder / "file", folder / "loop"):
        assert strict_paths.names(root) == list(strict_paths.walk(root)) == []


@pytest.mark.parametrize("number", [errno.EACCES, errno.ENOENT])
def test_a_folder_that_is_closed_or_has_just_been_removed_counts_as_empty(folder, number):
    with failing("scandir", number):
        assert list(strict_paths.rglob(folder, "*")) == []
