"""The forms of a command keep the values that release 0.5.0 has stored or sent. That release has computed those below."""

import sys

from torchft_plus.core.process.command import Command
from torchft_plus.migrations.checkpoint_folders import earlier_command_digest
from torchft_plus.scripting.autosave.identity import identity_of

AMBIGUOUS = (
    "/a/train.py data/a -n 2 --lr=1e-3 --opt a=b --resume epoch=3.ckpt --local_rank 1 --8bit on --clip -1"
)


def test_an_autosave_records_the_same_options():
    assert identity_of(Command(AMBIGUOUS.split()), "/a", {}, {}).options == {
        "the script's name": "ed183d67207d",
        "argument 1": "370e11e9f5cf",
        "-n": "number d84bdb34d4ee",
        "--lr": "number 9fca51987c96",
        "--opt": "e3b0c44298fc",
        "a": "3e23e8160039",
        "--resume": "e3b0c44298fc",
        "epoch": "48f7e4e24c61",
        "argument 2": "3b33aa6d8393",
        "argument 3": "b8d31e852725",
        "--clip": "number f006c4915bce",
    }


def test_the_name_of_a_save_on_leaving_is_recognized(monkeypatch):
    monkeypatch.setattr(sys, "argv", AMBIGUOUS.split())
    assert earlier_command_digest() == "1056c72f494b"
