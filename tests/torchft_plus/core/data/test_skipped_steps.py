"""What the numbers of ``skip_data`` mean, and when a batch's failures are the data's fault. No process trains here."""

import errno
import itertools
import sqlite3
import urllib.error

import pytest

from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.options import resolve_options
from torchft_plus.core.config.skip_data import SkippedSteps
from torchft_plus.core.manager.job.bad_batches import (
    BatchFailure,
    failures_in,
    is_fault_of_data,
    may_pass,
    repeats_of,
)

SETS = [set(some) for size in range(5) for some in itertools.combinations(range(1, 8), size)]


def steps_of(numbers):
    return SkippedSteps.parse(",".join(map(str, numbers)))


def test_entries_are_merged_in_any_order():
    assert str(SkippedSteps.parse("40-45, 12 13,44-46,3")) == "3,12-13,40-46"


@pytest.mark.parametrize("text", ["0", "5-3", "-4", "4-", "1-2-3", "[12]", "twelve", "1.5", "²", "9" * 30])
def test_a_wrong_value_names_the_key_and_the_form(text):
    with pytest.raises(ConfigError, match=r'skip_data is invalid at .* as in "12,40-45"'):
        resolve_options({}, {"TORCHFT_PLUS_SKIP_DATA": text})


def test_each_step_trains_on_the_next_data_that_is_not_skipped():
    for skipped in SETS:
        kept = [number for number in range(1, 15) if number not in skipped]
        assert [steps_of(skipped).data_step(step) for step in range(1, len(kept) + 1)] == kept


def test_a_step_can_be_added_unless_its_data_has_been_trained_on():
    for recorded, wanted, step in itertools.product(SETS[::3], SETS[::4], range(5)):
        trained = [number for number in range(1, 15) if number not in recorded][:step]
        first = steps_of(recorded).first_trained(steps_of(wanted), step)
        assert first == min(wanted.intersection(trained), default=None)


def failure(group, virtual_group=0, position=11, error="TypeError", data_step=12):
    return BatchFailure(group, virtual_group, position, data_step, error, held=0)


@pytest.mark.parametrize(
    ("failures", "has_stand_in", "is_of_data"),
    [
        ([failure("a")], True, False),
        ([failure("a")], False, False),
        ([failure("a"), failure("b")], True, True),
        ([failure("a"), failure("a")], True, False),
        ([failure("a"), failure("a")], False, True),
        ([failure("a", error="KeyError"), failure("b")], True, False),
        ([failure("a", position=10), failure("b")], True, False),
        ([failure("a", data_step=11), failure("b")], True, False),
        ([failure("a"), failure("b", virtual_group=1), failure("b")], False, False),
    ],
)
def test_the_data_is_at_fault_only_if_one_batch_fails_again(failures, has_stand_in, is_of_data):
    received = failures_in(f"{one.replica_id} {one.as_mark()}" for one in failures)
    assert received == failures
    assert is_fault_of_data(repeats_of(failures[-1], received), has_stand_in) == is_of_data


def caused_by(cause):
    error = ValueError("the row cannot be read")
    error.__cause__ = cause
    return error


IN_WORKER = (
    'Caught RuntimeError in DataLoader worker process 0.\n  File "a.py"\n    get(timeout=1)\nRuntimeError: '
)


@pytest.mark.parametrize(
    ("error", "passes"),
    [
        (TypeError("TextInputSequence must be str"), False),
        (KeyError("timeout"), False),
        (OSError('Caught OSError.\n  File "/lib/PIL/ImageFile.py"\nOSError: image file is truncated'), False),
        (OSError("AWS Error SLOW_DOWN"), True),
        (EOFError(), True),
        (RuntimeError("Caught ClientError.\nbotocore.exceptions.ClientError: SlowDown"), True),
        (ValueError('Caught ValueError.\n  File "/site-packages/s3fs/core.py"\nValueError: no answer'), True),
        (RuntimeError("Triton Error [CUDA]: an illegal memory access was encountered"), True),
        (sqlite3.OperationalError("database is locked"), True),
        (RuntimeError("CUDA error: device-side assert triggered"), False),
        (RuntimeError(IN_WORKER + "stack expects each tensor to be equal size"), False),
        (RuntimeError("CUDA error: uncorrectable ECC error encountered"), True),
        (RuntimeError("CUDA out of memory. Tried to allocate 2 GiB"), True),
        (RuntimeError("DataLoader worker (pid 7) is killed by signal: Killed"), True),
        (OSError(errno.ESTALE, "Stale file handle"), True),
        (urllib.error.URLError("no route"), True),
        (caused_by(ConnectionResetError()), True),
    ],
)
def test_errors_of_hosts_and_servers_are_not_those_of_a_row(error, passes):
    assert may_pass(error) == passes


@pytest.mark.parametrize("in_worker", [False, True])
def test_a_missing_file_is_a_rows_fault_only_while_its_folder_has_others(tmp_path, in_worker):
    sample = tmp_path / "mount/connection.jpg"
    with pytest.raises(FileNotFoundError) as raised:
        sample.read_bytes()
    error = FileNotFoundError(f"{IN_WORKER}{raised.value}") if in_worker else raised.value
    assert may_pass(error)
    sample.parent.mkdir()
    assert may_pass(error)
    sample.with_name("other.jpg").touch()
    assert not may_pass(error)
