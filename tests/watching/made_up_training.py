"""Writes the run folders of a made-up training. Every step takes ``STEP_S``, so its totals can be counted by hand."""

from __future__ import annotations

from pathlib import Path

from made_up import BEGAN, event

from lighthouse.history.event import line_of
from torchft_plus.core.process import provenance

START_S, STEP_S, END_S, QUEUE_S = 30, 10, 5, 100
RANKS = 8


class MadeUpLaunch:
    """Logs what a launcher and its groups would. Group ``g0`` runs on the node ``n0``, and so on."""

    def __init__(self, folder: Path, now_s: float, step: int, groups: int, backend: str) -> None:
        self.folder, self.now_s, self.step, self.saved = folder, now_s, step, step
        self.groups = [f"g{number}" for number in range(groups)]
        self.present = list(self.groups)
        self.quorum_id = 0
        self._lives = 0
        (folder / "events").mkdir(parents=True)
        hosts = [f"host-{name}" for name in self.groups]
        self.log("launcher", "run", groups=self.groups, hosts=hosts, ranks_per_replica=RANKS, backend=backend)
        self.log(
            "launcher", "scheduler", phase="running", hosts=hosts, nodes=[f"n{n}" for n in range(groups)]
        )
        for name in self.groups:
            self._spawn(name)
        self.now_s += START_S - STEP_S
        self._form()

    def log(self, who: str, kind: str, **fields: object) -> None:
        self.now_s += 1e-6  # This keeps the order when the logs are merged.
        name = who if who in ("launcher", "lighthouse") else f"{who}.0"
        with (self.folder / "events" / f"{name}.jsonl").open("ab") as file:
            file.write(line_of(event(who, self.now_s, kind, **fields)))

    def train(self, until: int) -> MadeUpLaunch:
        while self.step < until:
            self.step += 1
            self.now_s += STEP_S
            fields = {"step": self.step, "quorum_id": self.quorum_id, "contributors": len(self.present)}
            for name in self.present:
                self.log(name, "commit", contributed=True, loss=10 / self.step**0.5, **fields)
        return self

    def save(self) -> MadeUpLaunch:
        self.saved = self.step
        self.log(self.present[0], "saved", step=self.step, commit=self.step, name="checkpoint", last=False)
        return self

    def fail(self, *names: str, message: str = "", stall_s: float = 0) -> MadeUpLaunch:
        """The groups die, with an exception if there is a message. The next step takes ``stall_s`` longer."""
        how = {"status": 1, "last_line": message} if message else {"signal": "SIGKILL", "last_line": "step 7"}
        for name in names:
            self.present.remove(name)
            self.log("launcher", "exit", replica_id=name, rank=3, host=f"host-{name}", first=True, **how)
            self.log("lighthouse", "lost", replica_id=name, incarnation="gone")
        self.now_s += stall_s
        self._form()
        return self

    def restart(self) -> MadeUpLaunch:
        """All absent groups return. If none was left, they load the checkpoint."""
        if not self.present:
            self.log(
                "lighthouse",
                "announce",
                cause="total_loss",
                text="total loss",
                lost_steps=self.step - self.saved,
            )
            self.step = self.saved
        for name in sorted({*self.groups} - {*self.present}):
            self._spawn(name)
        self.present = list(self.groups)
        self._form()
        return self

    def end(self, exit_code: int = 143) -> MadeUpLaunch:
        """By default it is stopped for its time limit, with a save."""
        if exit_code in (0, 143):
            self.save()
        self.now_s += END_S
        reason = {0: "all groups have ended", 143: "stopped by SIGTERM"}.get(exit_code, "no group is left")
        self.log(
            "launcher",
            "over",
            finished=not exit_code,
            stopped=exit_code == 143,
            exit_code=exit_code,
            reason=reason,
        )
        return self

    def _spawn(self, name: str) -> None:
        self._lives += 1
        incarnation = str(self._lives)
        self.log(
            "launcher", "spawn", replica_id=name, incarnation=incarnation, hosts=[f"host-{name}"], life=2
        )
        self.log(name, "start", incarnation=incarnation)

    def _form(self) -> None:
        if self.present:
            self.quorum_id += 1
            fields = {"quorum_id": self.quorum_id, "members": self.present, "base_step": self.step}
            self.log("lighthouse", "formed", **fields)
            for name in self.present:
                self.log(name, "quorum", in_sync=True, **fields)


class MadeUpTraining:
    """Has a run file, a checkpoint folder with a note of each launch, and the run folders."""

    def __init__(self, root: Path, backend: str = "slurm") -> None:
        self.root, self.backend = root, backend
        self.run_file, self.checkpoints = root / "run.toml", root / "checkpoint"
        self.launches: list[MadeUpLaunch] = []
        (self.checkpoints / provenance.NOTES).mkdir(parents=True)
        self.run_file.write_text("[launch]\nreplicas = 4\n")

    def launch(self, step: int | None = None, of: int = 0, groups: int = 4, **record: object) -> MadeUpLaunch:
        """Resume from ``step`` of launch number ``of``. The default is the last launch's newest checkpoint."""
        number = len(self.launches) + 1
        now_s = self.launches[-1].now_s + QUEUE_S if self.launches else 0
        if step is None:
            step = self.launches[-1].saved if self.launches else 0
        folder = self.root / "outputs" / f"{number:04}"
        self.launches.append(MadeUpLaunch(folder, now_s, step, groups, self.backend))
        stored = provenance.Provenance(
            f"{number:x}",
            BEGAN + now_s,
            str(folder),
            str(self.run_file),
            from_step=step,
            continues=f"{of or number - 1:x}" if number > 1 else "",
            places=[str(self.checkpoints)],
            has_output=True,
            **record,
        )
        (folder / provenance.FILE).write_bytes(provenance.encoded(stored))
        note = self.checkpoints / provenance.NOTES / provenance.note_name(number, stored.id)
        note.write_bytes(provenance.encoded(stored))
        return self.launches[-1]


def five_launches(root: Path) -> MadeUpTraining:
    """A death, a total loss, a crash of the whole launch, a rollback past bad data, and a change of size."""
    training = MadeUpTraining(root)
    training.launch().train(30).fail("g1", stall_s=20).train(34).restart().train(50).end()
    second = training.launch().train(60).save().train(65)
    second.fail(*second.groups, message="OSError: [Errno 116] Stale file handle", stall_s=40).restart().train(
        80
    ).end()
    third = training.launch().train(90).save().train(94)
    third.log("g0", "bad_data", step=95, text="the batch of virtual rank 2 at position 94 has failed twice")
    third.fail(*third.groups, message="TypeError: 'NoneType' object is not iterable").end(11)
    fourth = training.launch(60, of=2, changes=["optimizer.lr: 0.001 -> 0.0001"])
    fourth.log(
        "g0", "warning", code="data_skipped", text="skipped", reservation="the data of step 95 was skipped"
    )
    fourth.train(100).end()
    training.launch(groups=2, changes=["launch.replicas: 4 -> 2"]).train(120).end(0)
    return training


def a_month(root: Path, launches: int, failures: int = 10) -> MadeUpTraining:
    """Each launch has ``failures`` failures, with three causes whose messages all differ, and a changed setting."""
    training = MadeUpTraining(root)
    for number in range(launches):
        launch = training.launch(changes=[f"training.steps: {number} -> {number + 1}"])
        for turn in range(failures):
            n = number * failures + turn
            message = (
                f"DistBackendError: [rank {n % 8}] 10.0.{n % 251}.7:{n} fe80::{n:x} closed by pid {n} at 0x{n:x}ff",
                f"OutOfMemoryError: tried to allocate {n / 7:.2f} {'MG'[n % 2]}iB for /scratch/tmp{'abcxyz'[n % 6]}q/{n}.bin",
                "",
            )[n % 3]
            launch.train(launch.step + 2).fail(f"g{n % 4}", message=message).train(launch.step + 1).restart()
        launch.train(launch.step + 1).end()
    return training
