"""What stands in for the Lighthouse's store and its address file, when their storage fails or hangs."""

import errno
import threading
from contextlib import closing

import pytest
from test_storage import QUORUM

from lighthouse.common import addresses
from lighthouse.common.addresses import LAST_LIGHTHOUSE_VARIABLE, candidates, publish
from lighthouse.core.interface import Record
from lighthouse.server import optional_store
from lighthouse.server.optional_store import OptionalStore
from lighthouse.server.storage import SqliteStorage


@pytest.fixture(params=["fails", "hangs"])
def broken(request):
    """A function that takes the place of one that uses the storage. It counts its calls."""

    def call(*_):
        call.count += 1
        if request.param == "hangs":
            over.wait(60)
        raise OSError(errno.ESTALE, "Stale file handle")

    over = threading.Event()
    call.count = 0
    call.hangs = request.param == "hangs"
    yield call
    over.set()


@pytest.mark.parametrize("first_call", ["epoch", "store"])
def test_a_dropped_store_keeps_its_records_and_its_conditions(tmp_path, monkeypatch, broken, first_call):
    with closing(SqliteStorage(tmp_path / "store")) as earlier:
        earlier.store("loaded", None, Record(3, QUORUM))
    reasons = []
    store = OptionalStore(tmp_path / "store", reasons.append)
    assert store.load("loaded") == Record(3, QUORUM) and store.claim("job", None, Record(5, None))
    assert not reasons

    monkeypatch.setattr(optional_store, "PATIENCE_S", 0.1 if broken.hangs else 60)
    monkeypatch.setattr(SqliteStorage, first_call, broken)
    assert store.epoch("job") == 5 and store.store("job", 5, Record(6, QUORUM))
    assert not store.store("job", 5, Record(7, None))
    assert (store.load("job"), store.load("loaded")) == (Record(6, QUORUM), Record(3, QUORUM))
    store.close()
    assert broken.count == 1 and len(reasons) == 1
    assert (str(tmp_path / "store") if broken.hangs else "Stale file handle") in reasons[0]


def test_a_store_that_works_still_shows_a_successor(tmp_path):
    with closing(OptionalStore(tmp_path / "store", pytest.fail)) as store:
        assert store.claim("job", None, Record(5, None))
        with closing(SqliteStorage(tmp_path / "store")) as successor:
            assert successor.claim("job", Record(5, None), Record(6, None))
        assert store.epoch("job") == 6 and not store.store("job", 5, Record(5, QUORUM))


def test_a_store_that_cannot_be_opened_is_dropped(tmp_path):
    reasons = []
    store = OptionalStore(tmp_path, reasons.append)
    assert store.claim("job", None, Record(5, None)) and store.epoch("job") == 5
    assert len(reasons) == 1 and str(tmp_path) in reasons[0]


@pytest.mark.parametrize("source", ["an earlier read", "the agent"])
def test_an_address_file_stands_in_with_its_last_content(tmp_path, monkeypatch, broken, source):
    address = f"file:{tmp_path}/address"
    publish(tmp_path / "address", "old:1")
    if source == "the agent":
        monkeypatch.setenv("TORCHFT_LIGHTHOUSE", address)
        monkeypatch.setenv(LAST_LIGHTHOUSE_VARIABLE, "old:1")
    else:
        assert candidates(address) == ["old:1"]
    with monkeypatch.context() as patch:
        patch.setattr(addresses, "read_bounded", broken)
        assert [candidates(address) for _ in range(3)] == [["old:1"]] * 3
    if broken.hangs:
        assert broken.count == 1, "no read begins while one hangs"
    else:
        monkeypatch.setattr(addresses, "_KNOWN_FILE_S", 60)
        publish(tmp_path / "address", "new:2")
        assert candidates(address) == ["new:2"]
    with pytest.raises(FileNotFoundError):
        candidates(f"file:{tmp_path}/another")
