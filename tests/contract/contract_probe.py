"""The part of the rig that runs in the ranks: it records what happens, and injects the faults.

Run as a script, this is a rank: ``contract_probe.py PLAN.json [ARGUMENT...]``.
"""

from __future__ import annotations

import errno
import importlib
import json
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import contract_hangs
import contract_recipe
import safetensors.torch
import torch
from contract_recipe import SAVE_EVERY, STEPS

_CHANGES = {"os.mkdir", "os.rename", "os.remove", "os.rmdir", "os.symlink", "os.link", "shutil.rmtree"}
_FIRST_CHECKPOINT = re.compile(rf"(step-|checkpoint[-_]){SAVE_EVERY}\b")


@dataclass(frozen=True)
class Fault:
    """Something that happens to the first process that reaches a point.

    Attributes:
        do: the name of a method of ``Actions``.
        at: a name that is passed to ``Probe.point``. "step" follows each step and its save, "write" precedes the writing of
            each file in the output folder, "operation" is each change to that folder, and "prune" each that removes
            a part of the first checkpoint. "evaluation" needs the option ``best``. Trainer also has "script" before it
            is built, "train" and "trained" before and after ``train``, and with ``best`` "load" before it loads the optimizer.
            The plain loop also has "batch" within each micro-batch.
        step: the number of committed steps, or None for any.
        index: how often the process has reached that point before, in that step. None for any.
        group: the index of the group, or None for any.
        rank: the rank within the group, or None for any.
        always: happen to every process that reaches the point, each time.
        seconds: for "sleep".
    """

    do: str
    at: str
    step: int | None = None
    index: int | None = None
    group: int | None = None
    rank: int | None = 0
    always: bool = False
    seconds: float = 0.0


class Actions:
    """What a fault can do."""

    def __init__(self, probe, fault):
        self._probe, self._fault = probe, fault

    def kill(self):
        self._probe.note("killed")
        os.kill(os.getpid(), signal.SIGKILL)

    def terminate(self):
        os.kill(os.getpid(), signal.SIGTERM)

    def kill_group_once(self):
        """With ``always``, all groups die in the same step."""
        if not self._probe.restarted:
            self._probe.note("dying")
            wait_until(lambda: len(self._probe.rows("dying")) == self._probe.groups)
            self.kill()

    def terminate_job(self):
        os.kill(os.getppid(), signal.SIGTERM)  # The launcher.

    def kill_job(self):
        os.kill(os.getppid(), signal.SIGKILL)  # The launcher, with which all ranks die.
        os.kill(os.getpid(), signal.SIGKILL)

    def drain(self):
        words = ["drain", os.environ["REPLICA_ID"], "--yes", "--address", str(self._probe.folder / "run")]
        subprocess.run([sys.executable, "-m", "torchft_plus", *words], check=True, timeout=60)

    def ask_for_save(self):
        """Start ``torchft-plus save``, and wait until this group has its order."""
        folder = self._probe.folder
        script = '"$0" -m torchft_plus save run >save.txt 2>save.err; echo $? >save.status'
        subprocess.Popen(["sh", "-c", script, sys.executable], cwd=folder, start_new_session=True)
        wait_until(lambda: self._probe.manager._runtime.control_thread.save_orders)

    def await_save(self):
        wait_until((self._probe.folder / "save.status").exists)
        self.copy_output()

    def notice(self):
        """Needs a ``launch.notice_command`` that prints this file."""
        (self._probe.folder / f"notice.host_{self._probe.group}").write_text("500")

    def full_disk(self):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def copy_output(self):
        shutil.copytree(self._probe.output, self._probe.folder / "copy", symlinks=True)

    def sleep(self):
        time.sleep(self._fault.seconds)

    def await_dead_link(self):
        """The launcher's event is not enough: a small job can finish before the order arrives."""
        from torchft_plus.core.manager.injected import faults

        wait_until(lambda: faults._link._dead_until_s)

    def await_restart(self):
        wait_until(lambda: any(row["restarted"] for row in self._probe.rows("members")))

    def return_after_training(self):
        if self._probe.restarted:
            wait_until(lambda: self._probe.rows("trained"))

    def await_evaluation(self):
        wait_until(lambda: self._probe.rows("evaluating"))

    def await_reader(self):
        self._probe.note("evaluating")
        wait_until(lambda: self._probe.rows("reading"))

    def read_after_training(self):
        self._probe.note("reading")
        wait_until(lambda: self._probe.rows("trained"))

    def spike(self):
        from torchft_plus.core.manager.injected import faults

        faults.scale_next_backward(faults.SPIKE)

    def hang(self):
        self._probe.note("killed")  # The launcher's watchdog will do that.
        time.sleep(3_600)

    def hang_in_collective(self):
        self._probe.note("killed")
        torch.distributed.all_reduce(torch.ones(1), group=self._probe.unused_group)

    def damage_newest_and_kill(self):
        probe = self._probe
        step = probe.manager.current_step()
        wait_until(
            lambda: any(
                row["writer"] for row in probe.rows("step") if (row["step"], row["rank"]) == (step, 0)
            )
        )
        checkpoints = probe.front_end.checkpoints(probe.output)
        damage(checkpoints[max(checkpoints)])
        self.kill()


class Probe:
    """What a front end's script calls. ``options`` are the keywords of ``Job.launch`` that the rig does not know."""

    def __init__(self, plan):
        self.front_end = importlib.import_module(f"contract_{plan['front_end']}")
        self.folder, self.output, self.options = Path(plan["folder"]), Path(plan["output"]), plan["options"]
        self.save_to = self.options.get("url", str(self.output))
        """The output folder, as the script names it."""
        self.group = int(os.environ.get("REPLICA_ID", "0").rpartition("_")[2])
        self.rank, self.ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        self.groups = int(os.environ.get("NUM_REPLICA_GROUPS", 1))
        self.manager = None
        contract_recipe.bad_batch = self.options.get("bad_batch")
        contract_recipe.width = self.options.get("width", contract_recipe.width)
        self.restarted = any(row["group"] == self.group for row in self.rows("killed"))
        self._faults = [Fault(**one) for one in plan["faults"]]
        self._reached, self._outcome, self._pause_s, self._in_point = {}, None, 0.05, False
        self._last_operation = ""
        self._recorded = lambda: None

    def note(self, kind, **fields):
        """Add a row to ``Run.rows(kind)``."""
        row = {"group": self.group, "rank": self.rank, "restarted": self.restarted} | fields
        with (self.folder / f"{kind}.jsonl").open("a") as file:
            file.write(json.dumps(row) + "\n")

    def rows(self, kind):
        return read_rows(self.folder, kind)

    def _step(self):
        # A call on the instance would count as the script's own, and make the guards trust its step counter.
        return type(self.manager).current_step(self.manager)

    def point(self, name):
        """Inject the faults that are due here."""
        step = self._step() if self.manager else 0
        index = self._reached[name, step] = self._reached.get((name, step), -1) + 1
        here = {"at": name, "step": step, "index": index, "group": self.group, "rank": self.rank}
        for number, fault in enumerate(self._faults):
            due = all(getattr(fault, key) in (None, value) for key, value in here.items())
            if due and (_create(self.folder / f"fault-{number}") or fault.always):
                self._in_point = True
                try:
                    getattr(Actions(self, fault), fault.do)()
                finally:
                    self._in_point = False

    # --- the course of a script ---

    def training_begins(self, manager):
        """Call once the Manager exists, and before a checkpoint is written."""
        self.manager = manager
        if self.options.get("hangs"):
            contract_hangs.watch(self)
        if "record" in self.options:
            self._use_new_field()
        page = (Path(__file__).parents[2] / "docs/api.md").read_text()
        table = page.partition("| Member | Purpose |")[2].partition("\n\n")[0]
        names = re.findall(r"`(\w+)[`(]", "".join(re.findall(r"^\| (.*?) \|", table, re.MULTILINE)))
        self.note("members", documented=names, missing=[name for name in names if name not in dir(manager)])

    def _use_new_field(self):
        """Set a field of the run record that the product does not know. Only the run's first processes have a value."""
        from torchft_plus.core.manager.job.run_record import RunField
        from torchft_plus.core.manager.job.services import job_of

        field, record = RunField("a new field"), job_of(self.manager).record
        if self.options["record"] is not None and not self.restarted:
            record.set(field, self.options["record"])
        self._recorded = lambda: record.get(field)

    def step_ended(self):
        """Call after each attempt at a step, and after its save."""
        outcome, step = self.manager.last_outcome, self._step()
        if outcome is None or outcome is self._outcome or outcome.refused:
            return
        self._outcome, writer = outcome, self.manager.participating_rank() == 0
        self.note("step", step=step, contributed=outcome.contributed, writer=writer, record=self._recorded())
        self.point("step")
        if outcome.contributors == self.groups and not self._awaits_a_move():
            self._pause_s = 0.05
        elif outcome.contributed and step < STEPS:  # Slow down more and more until the missing group is back.
            self._pause_s = min(5.0, self._pause_s * 1.6)
            time.sleep(self._pause_s)

    def _awaits_a_move(self):
        """Return whether fewer groups than ``options["moves"]`` have moved to other hosts."""
        moves = self.options.get("moves", 0)
        return moves and len(launcher_events(self.folder, "moved")) < moves

    def hand_over(self, name, is_main, barrier):
        """If the test asks for it, let the main process write a file slowly, which all read after ``barrier()``."""
        if not self.options.get("barriers"):
            return
        if is_main():
            time.sleep(1.5)
            (self.folder / name).touch()
        barrier()
        self.note("barrier", name=name, found=(self.folder / name).exists())

    def evaluate(self):
        """Return the score of the current step, which is the highest at ``options["best"]``, and then at the next saves."""
        self.point("evaluation")
        distance = self._step() - self.options["best"]
        return float(min(-distance, 10 * distance))

    def asks_to_stop(self):
        """Return whether the script stops early now. Only the second group does, after the step ``options["stop_at"]``."""
        return self.group == 1 and self._step() == self.options.get("stop_at")

    def own_code(self, is_main):
        """Call at the end of the script. The main process exports something without telling torchft_plus."""
        if is_main:
            self.point("own_code")
            (self.folder / "exported").touch()

    # --- file operations ---

    def watch_files(self):
        """Reach the points "operation" and "write" at each change to the output folder."""
        sys.addaudithook(self._audit)
        # These two write from native code, which raises no audit events.
        safetensors.torch.serialize_file = self._watched(safetensors.torch.serialize_file)
        torch.save = self._watched(torch.save)

    def _audit(self, event, arguments):
        if event == "os.rename" and self._is_output(arguments[1]) and not self._is_output(arguments[0]):
            # As shared storage is, the output folder is another file system than the temporary folder.
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            self._before_write(arguments[0])
        elif event in _CHANGES:
            # rmtree names the files in a folder relative to a descriptor of that folder.
            descriptor = arguments[1] if event in ("os.remove", "os.rmdir") else -1
            parent = os.readlink(f"/proc/self/fd/{descriptor}") if descriptor >= 0 else ""
            path = os.path.join(parent, arguments[event in ("os.rename", "os.symlink", "os.link")])
            # Several ranks race to create folders, so a series of attempts counts once. Operations need a fixed index.
            is_skipped = os.path.exists(path) if self.ranks == 1 else self._last_operation == event
            if self._is_output(path) and not (event == "os.mkdir" and is_skipped):
                self._operation(event, path)

    def _before_write(self, path):
        if not self._is_output(path):
            return
        self.point("write")
        self._operation("open", path)
        # A process that dies while it writes leaves a short file.
        self._in_point = True
        try:
            if self._dies_at_next_operation():
                Path(path).write_bytes(b"")
        finally:
            self._in_point = False
        self._operation("write", path)

    def _dies_at_next_operation(self):
        step = self._step()
        here = ("operation", step, self._reached["operation", step] + 1, self.rank)
        return any(
            (one.at, one.step, one.index, one.rank) == here and not (self.folder / f"fault-{number}").exists()
            for number, one in enumerate(self._faults)
        )

    def _operation(self, name, path):
        self._last_operation = name
        self.note("operation", step=self._step(), name=name, path=os.fspath(path))
        self.point("operation")
        if self._step() > SAVE_EVERY and _FIRST_CHECKPOINT.search(os.fspath(path)):
            self.point("prune")

    def _is_output(self, path):
        if self._in_point or self.manager is None or not isinstance(path, str | os.PathLike):
            return False
        return Path(os.path.abspath(path)).is_relative_to(self.output)

    def _watched(self, write):
        """Wrap a native writer. On a full disk it runs with a limit on the file's size, to fail with its own error."""

        def watched(content, path, *arguments, **named):
            try:
                self._before_write(path)
            except OSError:
                with _no_space():
                    return write(content, path, *arguments, **named)
            return write(content, path, *arguments, **named)

        return watched


@contextmanager
def _no_space():
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (16, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def _create(path):
    try:
        path.touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def read_rows(folder, kind):
    file = folder / f"{kind}.jsonl"
    return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []


def launcher_events(folder, kind):
    return [one for one in read_rows(folder / "run/events", "launcher") if one["kind"] == kind]


def damage(checkpoint):
    """Cut a checkpoint's weights in half."""
    files = [checkpoint] if checkpoint.is_file() else sorted(checkpoint.rglob("*"))
    file = next(one for one in files if one.suffix in (".safetensors", ".distcp", ".ckpt"))
    os.truncate(file, file.stat().st_size // 2)


def wait_until(condition):
    deadline = time.monotonic() + 100
    while not condition():
        assert time.monotonic() < deadline, condition
        time.sleep(0.02)


if __name__ == "__main__":
    own = Probe(json.loads(Path(sys.argv[1]).read_text()))
    own.watch_files()
    own.point("start")
    for _ in range(own.options.get("trainings", 1)):
        own.note("training")
        own.front_end.train(own)
