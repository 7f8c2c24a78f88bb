"""The table of patches, guesses and private names has everything that the source does, and nothing else."""

import re
from pathlib import Path

import pytest
from support import internals_page, internals_scan
from support.guesses import GUESSES
from support.internals_scan import Finding

from torchft_plus.core.internals.entry import Entry, Feature, Names
from torchft_plus.core.internals.table import INTERFACES, LASTING_PATCHES, SCOPED_PATCHES, TABLE

PATCHES = (*LASTING_PATCHES, *SCOPED_PATCHES)
ENTRIES = (*TABLE, *GUESSES)
MAY_LIST = {"patch": PATCHES, "guess": (*GUESSES, *PATCHES), "private": ENTRIES}


@pytest.fixture(scope="module")
def texts():
    return internals_scan.sources(Path(__file__).parents[2])


def words(entry):
    names = " ".join(f"{one.owner} {one.has} {one.uses} {one.calls}" for one in entry.names)
    return {*re.findall(r"\w+", names), *entry.marks.split()}


def unlisted(findings):
    listed = {
        Finding(kind, file, word)
        for kind, entries in MAY_LIST.items()
        for entry in entries
        for word in words(entry)
        for file in entry.files.split()
    }
    return sorted(one for one in findings - listed if not internals_scan.excuse(one))


def stale(entry, texts, findings):
    """Return the files that have none of the entry's names, and the names that none of its files has."""
    present = {
        file: {one.name for one in findings if one.file == file}
        | (set(re.findall(r"\w+", texts.get(file, ""))) - internals_scan.METHODS.keys())
        for file in entry.files.split()
    }
    names = {*entry.marks.split(), *(name for one in entry.names for name in internals_page.listed(one))}
    names.discard("__init__")  # A call of the class does not spell it.
    modules = set(filter(internals_scan.is_private, words(entry)))
    files = [file for file, found in present.items() if not found & (names | modules)]
    # An interface also has what its package calls for us.
    return files + ([] if entry in INTERFACES else sorted(names.difference(*present.values())))


@pytest.mark.slow
def test_the_table_matches_the_source(texts):
    findings = internals_scan.candidates(texts)
    assert unlisted(findings) == [], "add these to the table (docs/internals.md)"
    assert {entry.what: old for entry in ENTRIES if (old := stale(entry, texts, findings))} == {}


def test_every_feature_has_entries_and_checks_them(texts):
    checked = set(re.findall(r"\brequire\(\s*Feature\.(\w+)", "".join(texts.values())))
    assert (
        checked
        == {feature.name for entry in TABLE for feature in entry.checked_by}
        == set(Feature.__members__)
    )


def test_the_page_is_current():
    assert internals_page.PAGE.read_text() == internals_page.page(), (
        "run python tests/support/internals_page.py"
    )


PLANTED = [
    ("patch", "save", "import torch\ntorch.save = other"),
    ("patch", "step", "from torch.optim import SGD as Plain\nold, Plain.step = Plain.step, other"),
    ("patch", "log", "def f(trainer):\n trainer.log = lambda: None"),
    ("patch", "log", "def f(trainer):\n def quiet(): ...\n trainer.log = quiet"),
    ("patch", "log", "def f(trainer):\n trainer.log = functools.partial(g, trainer.log)"),
    ("patch", "log", "def f(trainer):\n vars(trainer).update(log=f)"),
    ("patch", "log", "from torchft_plus.a import quiet\ndef f(trainer):\n trainer.log = quiet"),
    ("patch", "log", "with replaced(trainer, log=None): ..."),
    ("patch", "f()", "def f(owner, name):\n setattr(owner, name, other)"),
    ("patch", "__class__", "loader.__class__ = other"),
    ("patch", "meta_path", "import sys\nsys.meta_path.insert(0, finder)"),
    ("patch", "modules", "import sys\nsys.modules['triton'] = stub"),
    ("guess", "frames", "import sys\nsys._getframe(1)"),
    ("guess", "frames", "from inspect import stack\nstack()"),
    ("guess", "bytecode", "'step' in f.__code__.co_names"),
    ("guess", "heap", "from gc import get_objects"),
    ("guess", "closures", "getattr(f, '__closure__')"),
    ("guess", "walk", "[value for value in vars(model).values()]"),
    ("guess", "walk", "from torchft_plus.core.process.object_graph import walk"),
    ("private", "_secret", "trainer._secret"),
    ("private", "_secret", "getattr(trainer, '_secret', None)"),
    ("private", "_secret", "from torch._secret import thing"),
    ("private", "_secret", "build(_secret=True)"),
    ("private", "_secret", "class A(Trainer):\n def f(self): return self._secret"),
    ("private", "_secret", "class A(Trainer):\n def f(self): self._secret = 1"),
    ("private", "_secret", "class A(Trainer):\n def _secret(self): ..."),
    ("private", "_secret", "class A(Trainer):\n def _secret(self): super()._secret()"),
    ("private", "_tr_loss", "trainer._tr_loss"),  # It is listed, but for other files.
]


@pytest.mark.parametrize(("kind", "name", "text"), PLANTED)
def test_a_planted_example_is_reported(kind, name, text):
    assert unlisted(internals_scan.candidates({"new.py": text})) == [Finding(kind, "new.py", name)]


def test_our_own_attributes_are_not_reported():
    text = "class A:\n def f(self, other):\n  self._count = other._count\n  other.size = 2"
    assert internals_scan.candidates({"new.py": text}) == set()


def test_a_planted_stale_entry_is_reported():
    texts = {"a.py": "trainer._kept  # no frames", "b.py": "pass"}
    entry = Entry("", "", "a.py b.py gone.py", (Names("x:Y", has="_kept _dropped"),), marks="frames")
    assert stale(entry, texts, internals_scan.candidates(texts)) == ["b.py", "gone.py", "_dropped", "frames"]
