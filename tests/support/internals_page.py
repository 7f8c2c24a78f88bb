"""Writes the tables of docs/internals.md: ``python tests/support/internals_page.py``."""

import re
import runpy
from pathlib import Path

from torchft_plus.core.internals.table import names, patches

# By its path, because tests/ is not on sys.path when this file runs as a script.
GUESSES = runpy.run_path(str(Path(__file__).with_name("guesses.py")))["GUESSES"]
PAGE = Path(__file__).parents[2] / "docs/internals.md"
SECTIONS = {
    "lasting patches": patches.LASTING_PATCHES,
    "scoped patches": patches.SCOPED_PATCHES,
    "guesses": GUESSES,
    "private names": names.PRIVATE_NAMES,
    "interfaces": names.INTERFACES,
}


def listed(one):
    """Return the attributes that a ``Names`` lists, without parameters."""
    return [item.partition("(")[0] for item in f"{one.has} {one.calls} {one.uses} {one.only_fields}".split()]


def _code(words):
    return ", ".join(f"`{word}`" for word in words)


def _names(one):
    limits = [
        f"{word} {'.'.join(map(str, at))}"
        for word, at in (("from", one.since), ("before", one.before))
        if any(at)
    ]
    owner = f"`{one.owner.rpartition(':')[2]}`" + (f" ({', '.join(limits)})" if limits else "")
    return f"{owner}: {_code(listed(one))}" if listed(one) else owner


def _row(entry, has_checks):
    lines = [entry.what, *map(_names, entry.names)]
    if has_checks and (others := [mark for mark in entry.marks.split() if re.fullmatch(r"_[^_]\w*", mark)]):
        lines.append(f"Not checked: {_code(others)}")
    cells = ["<br>".join(lines), entry.if_wrong, _code(entry.files.split())]
    if has_checks:
        features = ", ".join(feature.value for feature in entry.checked_by)
        cells.insert(
            2, f"{'Warning' if entry.falls_back else 'Refusal'} for {features}" if features else "None"
        )
    return f"| {' | '.join(cells)} |\n"


def _table(match):
    has_checks = match[2] != "guesses"
    titles = ["What", "If it is wrong", *["Check"] * has_checks, "Where"]
    rows = "".join(_row(entry, has_checks) for entry in SECTIONS[match[2]])
    return f"{match[1]}\n| {' | '.join(titles)} |\n|{' --- |' * len(titles)}\n{rows}\n"


def page():
    text, count = re.subn(r"(?s)(<!-- begin ([a-z ]+) -->\n).*?(?=<!-- end)", _table, PAGE.read_text())
    assert count == len(SECTIONS)
    return text


if __name__ == "__main__":
    PAGE.write_text(page())
