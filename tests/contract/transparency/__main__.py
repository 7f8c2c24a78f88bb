"""Prints how the records of cases differ. From the root of the checkout, in the environment of the front end:

PYTHONPATH=tests:tests/contract python -m transparency lightning-stream trainer-map --workers 1
"""

import argparse
import tempfile
from pathlib import Path

from transparency import allowed, compare, jobs
from transparency.cases import DATA, Case

parser = argparse.ArgumentParser(prog="transparency", description=__doc__)
parser.add_argument("cases", nargs="+", choices=[f"{name}-{data}" for name in DATA for data in DATA[name]])
parser.add_argument("--workers", type=int, default=0)
parser.add_argument("--ranks", type=int, default=1, help="in each group")
parser.add_argument("--all", action="store_true", help="also print the differences that are allowed")
options = parser.parse_args()
for name in options.cases:
    case = Case(*name.split("-"), options.workers, options.ranks)
    folder = Path(tempfile.mkdtemp(prefix=f"transparency-{case}-"))
    (folder / "stock").mkdir()
    (folder / "ours").mkdir()
    print(f"== {folder}", flush=True)
    try:
        records = jobs.stock_record(case, folder / "stock"), jobs.our_record(case, folder / "ours")
    except AssertionError as failure:
        print(failure)
        continue
    print(compare.describe(compare.differences(*records) if options.all else allowed.others(case, *records)))
