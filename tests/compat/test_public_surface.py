"""Today's code offers everything that the releases since 0.7.0 documented, and the comparison notices when it does not."""

import dataclasses
import json
import re
from pathlib import Path

import pytest
from public_surface import breaks, find, form_breaks, snapshot, undocumented
from support.releases import stored_since

import torchft_plus
from lighthouse import tools
from lighthouse.cli import COMMANDS
from lighthouse.common import exit_status
from torchft_plus.core import config

SNAPSHOTS = Path(__file__).with_name("snapshots")


@pytest.mark.parametrize("release", stored_since("0.7.0"))
def test_no_public_name_of_a_release_is_missing(release):
    assert breaks(json.loads((SNAPSHOTS / f"{release}.json").read_text())) == []


def released():
    return [json.loads(path.read_text()) for path in SNAPSHOTS.glob("*.json")]


def test_every_new_public_name_is_in_the_api_reference():
    """The next release freezes these names. Document them, or give them an underscore."""
    assert undocumented(released()) == []


def test_no_snapshot_has_a_path_in_an_internal_package():
    """A release would freeze that path. Export the name from a public module, and document it there."""
    internal = re.compile(r'"torchft_plus\.(?:core|scripting|tools)\b[^"]*')
    assert [one for path in SNAPSHOTS.rglob("*.json") for one in internal.findall(path.read_text())] == []


def test_an_undocumented_member_is_found(monkeypatch):
    before = undocumented(released())
    monkeypatch.setattr(torchft_plus.Manager, "planted", lambda self: None, raising=False)
    monkeypatch.setattr(torchft_plus.Manager, "_private", lambda self: None, raising=False)
    assert set(undocumented(released())) - set(before) == {"Manager.planted"}


@pytest.mark.parametrize("statement", ["import planted", "from json import planted"])
def test_a_module_that_fails_to_import_is_not_taken_for_absent(tmp_path, monkeypatch, statement):
    assert find("planted_package.module:Name") is None
    (tmp_path / "planted_package").mkdir()
    (tmp_path / "planted_package/__init__.py").write_text(statement)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ImportError, match="'planted'"):
        find("planted_package.module:Name")


def test_planted_breaks_are_found(monkeypatch):
    before = snapshot()
    assert breaks(before) == []
    # These are read from files, so the snapshot gets an entry that the files lack.
    before["python"]["lighthouse.planted:Head"] = ""
    before["variables"].append("TORCHFT_PLUS_PLANTED")
    before["routes"].append("GET /planted")
    before["events"].append("commit.planted")
    monkeypatch.delattr(torchft_plus.Manager, "wait_quorum")
    monkeypatch.setattr(torchft_plus.Manager, "should_commit", lambda self, limit=None: True)
    monkeypatch.setattr(torchft_plus.Manager, "errored", lambda self, step: None)
    monkeypatch.setattr(exit_status, "TRY_AGAIN", 74)
    monkeypatch.setitem(
        COMMANDS, "dashboard", dataclasses.replace(COMMANDS["dashboard"], parser=dashboard_without_write)
    )
    monkeypatch.delitem(COMMANDS, "drain")
    fields = [(field.name, field.type) for field in dataclasses.fields(config.SecurityTable)]
    kept = [field for field in fields if field[0] != "tls_ca"]
    monkeypatch.setattr(config, "SecurityTable", dataclasses.make_dataclass("SecurityTable", kept))
    assert sorted(breaks(before)) == [
        "events: commit.planted is gone",
        "keys: security.tls_ca is gone",
        "lighthouse.planted:Head is gone",
        "results: trainer status TRY_AGAIN = 75 is gone",
        "routes: GET /planted is gone",
        "torchft-plus dashboard --write is gone",
        "torchft-plus drain is gone",
        "torchft-plus lighthouse dashboard --write is gone",
        "torchft-plus lighthouse drain is gone",
        "torchft_plus:Manager.errored: step is now required",
        "torchft_plus:Manager.should_commit: timeout is no longer argument 2",
        "torchft_plus:Manager.wait_quorum is gone",
        "variables: TORCHFT_PLUS_PLANTED is gone",
    ]


def dashboard_without_write():
    parser = tools._dashboard_parser()
    parser._actions[:] = [action for action in parser._actions if action.dest != "write"]
    return parser


@pytest.mark.parametrize(
    ("old", "new", "is_break"),
    [
        ("a b=", "a b= c= * d=", False),
        ("a * b=", "a b=", False),
        ("a", "b= **", False),
        ("a b=", "a * b=", True),
        ("a b", "b a", True),
        ("a b=", "a b", True),
        ("a * b=", "a", True),
        ("a **", "a", True),
    ],
)
def test_a_change_of_a_signature_is_a_break_if_an_old_call_fails(old, new, is_break):
    assert bool(list(form_breaks(old, new))) == is_break
