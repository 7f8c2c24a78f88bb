"""The folders of ``save_checkpoint`` and of the autosave have one owner and one history. See ``folder_lives``."""

import itertools
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest
import safetensors.torch
import torch
from support.checkpoint_jobs import Job, loss_of, manager_of
from support.folder_lives import (
    FULL_DISK,
    LASTING_ERRORS,
    ONE_ERROR,
    RESCUED,
    Format,
    Refused,
    die_at_every_operation_after_going_back,
    fail_at_every_operation_of_a_launch,
    fail_at_every_operation_of_a_save,
    life_of,
    search,
)
from support.lying_storage import mounted
from support.save_sweep import TIMEOUT, WrongCheckpoint, put_stamp, run_now, stamp_of
from test_checkpoint_sweep import stamped_tensors

from lighthouse.common.ownership import OWN_FOLDER
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.start import fixed_settings
from torchft_plus.core.process.autosave_layout import OWNER, SUBFOLDER
from torchft_plus.core.state.errors import StateError
from torchft_plus.scripting.autosave import autosave
from torchft_plus.scripting.autosave.removal import Removal
from torchft_plus.scripting.checkpoints.script_checkpoints import checkpoints_of
from torchft_plus.scripting.watch import objects, schedulers, tensor_inventory

pytestmark = pytest.mark.slow


class Launch:
    """A script with a Manager and a Lighthouse of its own."""

    def __init__(self, folder, keep, **options):
        self._folder = folder
        self._keep = keep
        self._stack = ExitStack()
        lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1)
        self._job = Job(manager_of(self._stack.enter_context(lighthouse), timeout=TIMEOUT, **options))
        self._manager = self._job.manager
        self._stack.callback(self._manager.shutdown, wait=False)
        self._events = []
        job_of(self._manager).events.listeners.append(lambda kind, _: self._events.append(kind))
        self.stamp = None

    def load(self, location):
        try:
            has_loaded = self._manager.load_checkpoint(location)
        except StateError as error:
            raise Refused(str(error)) from error
        self.stamp = int(stamp_of(*self._job.net.parameters())) if has_loaded else None
        return self.stamp

    def train(self, steps):
        self._job.train(self._manager.current_step() + steps)

    def save(self, stamp):
        return self._save(stamp, lambda: self._manager.save_checkpoint(self._folder, keep=self._keep))

    def save_on_leaving(self, stamp):
        checkpoints = checkpoints_of(self._manager)
        if not checkpoints._orders:  # Only a script that has saved before is known to want a save here.
            return self.save(stamp)
        return self._save(stamp, lambda: checkpoints.save_last_state(within_step=False))

    def close(self):
        self._stack.close()

    def _save(self, stamp, write):
        put_stamp(self._job.net, self._job.optimizer, stamp)
        self._events.clear()
        write()
        return "saved" in self._events


def files_in(folder, is_rescued):
    return [file for file in folder.rglob("rank-0.safetensors") if (RESCUED in str(file)) == is_rescued]


class ScriptFolder(Format):
    records_at_first_save = True
    spares_named = True

    def __init__(self, folder, reader):
        self._folder = folder
        self._reader = reader

    def launch(self, keep, place):
        launch = Launch(self._folder, keep)
        try:
            launch.load(self._folder if place is None else self._folder / place)
        except BaseException:
            launch.close()
            raise
        return launch

    def read(self):
        return self._reader.load(self._folder)

    def write_without_record(self, step, stamp):
        launch = Launch(self._folder, keep=None)
        try:
            launch.train(step)
            launch.save(stamp)
        finally:
            launch.close()

    def rescued(self):
        return self.found(is_rescued=True).values()

    def found(self, is_rescued=False):
        places = {}
        for file in files_in(self._folder, is_rescued):
            try:
                stamp = stamp_of(*stamped_tensors(file))
            except WrongCheckpoint as error:
                raise AssertionError(f"safety: {error}") from error
            places[str(file.parent.relative_to(self._folder))] = int(stamp)
        return places

    def is_temporary(self, place):
        return len(Path(place).parts) > 1

    def operations(self, current):
        return mounted(self._folder, current)


class AutosavedLaunch(Launch):
    """It loads within its first step, so its stamp is in a buffer that training leaves alone."""

    def __init__(self, folder):
        super().__init__(folder, None, autosave=str(folder), autosave_every_s=3600)
        self._marked = torch.nn.Module()
        self._marked.register_buffer("stamp", torch.zeros(1))
        self._manager.state.register_module("marked", self._marked)
        try:
            self.train(1)
        except SettingsError as error:
            self.close()
            raise Refused(str(error)) from error
        self.stamp = int(self._marked.stamp) or None

    def train(self, steps):
        for _ in range(steps):
            self._job.optimizer.zero_grad()
            loss_of(self._job.model, 0).backward()
            self._job.optimizer.step()

    def save(self, stamp, background=True):
        self._marked.stamp.fill_(stamp)
        self._events.clear()
        saver = autosave.autosave_of(self._manager)
        saver._covered_step = self._manager.current_step()  # As when its timer has made the save due.
        saver._save(within_step=False, background=background)
        job_of(self._manager).saves.checkpoints.await_background()
        return "saved" in self._events

    def save_on_leaving(self, stamp):
        return self.save(stamp, background=False)


class AutosaveFolder(Format):
    is_automatic = True

    def __init__(self, folder):
        self._folder = folder
        self._read = {}

    def launch(self, keep, place):
        return AutosavedLaunch(self._folder)

    def remove(self, place):
        shutil.rmtree(self._folder / SUBFOLDER / place)

    def read(self):
        """No job only reads an autosave, so one starts in a copy."""
        paths = (path for path in self._folder.rglob("*") if OWN_FOLDER not in path.parts)
        files = [path for path in paths if path.is_file() and path.name != OWNER]
        key = frozenset((path, path.read_bytes()) for path in files)
        if key not in self._read:
            copy = self._folder.with_name(f"{self._folder.name}-copy-{len(self._read)}")
            shutil.copytree(self._folder, copy, ignore=shutil.ignore_patterns(OWNER, OWN_FOLDER))
            launch = AutosavedLaunch(copy)
            launch.close()
            self._read[key] = launch.stamp
        return self._read[key]

    def rescued(self):
        return self.found(is_rescued=True).values()

    def found(self, is_rescued=False):
        places = {}
        for file in files_in(self._folder, is_rescued):
            tensors = safetensors.torch.load(file.read_bytes())
            (stamp,) = (tensor for name, tensor in tensors.items() if name.endswith("stamp"))
            places[file.parent.name] = int(stamp)
        return places

    def operations(self, current):
        return mounted(self._folder, current)


@pytest.fixture(autouse=True)
def without_heap_searches(monkeypatch):
    """The searches for a scheduler and a scaler would take most of the time."""
    for module in (fixed_settings, tensor_inventory, objects, schedulers):
        monkeypatch.setattr(module, "instances_of", lambda kind: [])


@pytest.fixture
def new_folder(tmp_path):
    numbers = itertools.count()
    reader = Launch(None, None)
    yield lambda: ScriptFolder(tmp_path / str(next(numbers)), reader)
    reader.close()


@pytest.mark.timeout(600)  # With --long it computes for 20 s, on cores that it shares.
def test_lives(new_folder):
    search(new_folder, keeps=(1, 2, 2), examples=4, operations=20)


@pytest.mark.long
def test_a_death_at_every_operation_after_going_back(new_folder):
    die_at_every_operation_after_going_back(new_folder, keep=1)


@pytest.mark.long
@pytest.mark.parametrize("kind", [ONE_ERROR, LASTING_ERRORS])
def test_an_error_at_every_operation_of_a_launch(new_folder, kind):
    fail_at_every_operation_of_a_launch(new_folder, 2, kind)


@pytest.mark.long
def test_an_error_at_every_operation_of_a_save(new_folder):
    fail_at_every_operation_of_a_save(new_folder, 2)


def test_going_back_discards_a_save_on_leaving(new_folder):
    with life_of(new_folder(), 3, (2,)) as life:
        (first,) = life.places
        life.launch()
        life.train(2)
        life.save()
        (second,) = life.places.keys() - {first}
        life.train(1)
        life.save(on_leaving=True)
        life.stop()
        life.launch(first)
        life.train(2)
        life.save()
        life.stop()
        life.launch(second)
        life.train(2)
        life.save((FULL_DISK, 13))


def test_a_save_on_leaving_records_that_the_run_went_back(new_folder):
    with life_of(new_folder(), 2, (2, 4)) as life:
        life.launch(min(life.places))
        life.train(1)
        life.save((FULL_DISK, 1))
        life.train(2)
        life.save(on_leaving=True)
        life.stop()
        life.launch()
        life.train(2)
        life.save()


@pytest.fixture
def new_autosave(tmp_path, monkeypatch):
    monkeypatch.setattr(autosave, "start_reading", run_now)  # The order of the operations is then fixed.
    monkeypatch.setattr(Removal, "run_at_exit", lambda _: None)  # No launch has finished.
    numbers = itertools.count()
    return lambda: AutosaveFolder(tmp_path / str(next(numbers)))


@pytest.mark.long
def test_lives_of_an_autosave(new_autosave):
    search(new_autosave, keeps=(2,), examples=2, operations=30)


def test_an_autosave_goes_back_beside_a_paused_owner(new_autosave):
    with life_of(new_autosave(), 2) as life:
        life.launch()
        for _ in range(2):
            life.train(2)
            life.save()
        life.launch_beside()
        life.pause()
        life.launch(min(life.places, key=life.places.get))
        life.wake()
        for _ in range(2):
            life.train(1)
            life.save()
        life.die()
        life.launch()
