"""The records that a release has kept of its launches still form a training."""

from dataclasses import asdict
from pathlib import Path

import pytest
from stored_state import unpack

from torchft_plus.core.launch.lineage.search import launches_of

ARCHIVES = sorted(Path(__file__).with_name("fixtures").glob("*/provenance.tar.xz"))
FOUND_BY_THE_SEARCH = ("folder", "run_file", "places", "continues")


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.parent.name)
def test_the_launches_are_found_with_all_their_fields(tmp_path, archive):
    expected = unpack(archive, tmp_path)
    launches = launches_of(tmp_path / "outputs/last")
    assert [one.folder for one in launches] == [f"{tmp_path}/outputs/first", "", f"{tmp_path}/outputs/last"]
    assert [one.continues for one in launches[1:]] == [one.id for one in launches[:-1]]
    for launch, stored in zip(launches, expected, strict=True):
        read = {
            name: list(value) if type(value) is tuple else value for name, value in asdict(launch).items()
        }
        kept = stored.keys() - FOUND_BY_THE_SEARCH
        assert {name: read[name] for name in kept} == {name: stored[name] for name in kept}
