"""Setting a checkpoint aside keeps a complete copy, also on a host whose listing is out of date."""

import os
import re
from contextlib import suppress
from pathlib import Path

import pytest
from support.lying_storage import Mount, mounted

from torchft_plus.core.manager.job.folders.replacing import FileSet, Replacement
from torchft_plus.core.manager.job.saves.storage import LocalStorage


def _rename_the_mark(places):
    os.unlink(places.usual.path("mark.tmp"))


@pytest.mark.parametrize("by_another_host", [_rename_the_mark, Replacement.set_aside])
@pytest.mark.parametrize("listing_is_renewed", [True, False])
def test_a_stale_listing_never_costs_the_only_copy(
    tmp_path, monkeypatch, by_another_host, listing_is_renewed
):
    others = re.compile(r"data|mark\.tmp")
    places = Replacement(
        LocalStorage(), *(FileSet(f"{tmp_path}/{name}", "mark", others) for name in ("usual", "aside"))
    )
    (tmp_path / "usual").mkdir()
    for name in ("data", "mark", "mark.tmp"):
        Path(places.usual.path(name)).write_text(name)
    if not listing_is_renewed:
        monkeypatch.setattr(LocalStorage, "renew", lambda *_: None)
    mount = Mount(cache_s=60, revalidates=False)
    with mounted(tmp_path, lambda: mount):
        os.listdir(places.usual.folder)
    by_another_host(places)
    with mounted(tmp_path, lambda: mount), suppress(*[FileNotFoundError] * (not listing_is_renewed)):
        assert places.set_aside()
    (kept,) = filter(places.has, (places.usual, places.aside))
    assert Path(kept.path("data")).read_text() == "data"
    assert kept is places.aside or not listing_is_renewed
