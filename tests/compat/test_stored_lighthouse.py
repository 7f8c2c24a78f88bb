"""Stores that the releases' Lighthouses wrote: three members formed a quorum, then the exit of one was reported."""

import gzip
import json
from pathlib import Path

import pytest
from stored_runs import FINISHED, OFFER, QUORUM_ID, OneRegister, leases_in, record_of, record_with_offender
from support.releases import stored_since

from lighthouse.server import election
from lighthouse.server.shared_storage import RECORD_FORMAT, SharedStorage
from lighthouse.server.storage import SqliteStorage, StorageError

FIXTURES = Path(__file__).with_name("fixtures")
WITH_FIXED_ID = [(release, QUORUM_ID) for release in stored_since("0.2.0")[:6]]
"""The releases 0.2.0 to 0.7.0, which stored no offenders."""


@pytest.mark.parametrize(
    ("release", "quorum_id"),
    [("5e2441e", 7723537655635378177), ("bf1a26e", 7723537661138305025), *WITH_FIXED_ID],
)
def test_the_sqlite_store_of_a_release_loads_completely(tmp_path, release, quorum_id):
    path = tmp_path / "store"
    path.write_bytes(gzip.decompress((FIXTURES / release / "lighthouse.sqlite.gz").read_bytes()))
    store = SqliteStorage(path)
    assert store.load("job") == record_of(quorum_id, FINISHED if release in stored_since("0.5.0") else None)
    assert store.store("job", quorum_id >> 22, record_of(quorum_id + 1))
    store.close()


@pytest.mark.parametrize(("release", "quorum_id"), [("bf1a26e", 7723537669875040257), *WITH_FIXED_ID])
def test_the_etcd_record_of_a_release_loads_completely(release, quorum_id):
    stored = (FIXTURES / release / "lighthouse-etcd-record.json").read_text()
    assert SharedStorage(OneRegister(stored), "etcd").load("job") == record_of(
        quorum_id, FINISHED if release in stored_since("0.5.0") else None
    )


@pytest.mark.parametrize("release", sorted({"0.8.0", *stored_since("0.7.0")[1:]}))
def test_the_stores_of_a_release_keep_its_offenders(tmp_path, release):
    path = tmp_path / "store"
    path.write_bytes(gzip.decompress((FIXTURES / release / "lighthouse.sqlite.gz").read_bytes()))
    store = SqliteStorage(path)
    assert store.load("job") == record_with_offender()
    store.close()
    stored = (FIXTURES / release / "lighthouse-etcd-record.json").read_text()
    assert SharedStorage(OneRegister(stored), "etcd").load("job") == record_with_offender()


@pytest.mark.parametrize("release", stored_since("0.7.0"))
def test_the_leases_of_a_release_are_found_and_load_completely(release):
    leases = leases_in(json.loads((FIXTURES / release / "lighthouse-leases.json").read_text()))
    text, _ = leases.get(election.KEY)
    assert election.read_claim(text) == election.Claim("demo-lighthouse/1", OFFER)
    assert SharedStorage(leases, "kubernetes://demo").load("job") == record_of(QUORUM_ID, FINISHED)


def test_the_etcd_record_has_a_version():
    register = OneRegister("")
    assert SharedStorage(register, "etcd").store("job", None, record_of(1 << 30))
    assert json.loads(register.value)["format"] == RECORD_FORMAT


def test_a_newer_etcd_record_is_refused_and_not_overwritten():
    newer = json.dumps({"format": RECORD_FORMAT + 1, "layout": "unknown"})
    store = SharedStorage(register := OneRegister(newer), "etcd://host:1/run")
    for use in (lambda: store.load("job"), lambda: store.store("job", None, record_of(1 << 30))):
        with pytest.raises(StorageError, match=f"etcd://host:1/run has format version {RECORD_FORMAT + 1}"):
            use()
    assert register.value == newer
