"""The command line of ``torchft-plus update``."""

import pytest

from lighthouse.common.command_line import Parser, UsageError
from torchft_plus.tools.commands.updating import COMMANDS


@pytest.mark.parametrize("own", ["run --timeout_s 5", "--timeout-s=5 run"])
@pytest.mark.parametrize("command", ["", "train.py --verbose", "python -m train --timeout_s 9 -- --help"])
def test_the_new_command_is_passed_on_unchanged(own, command):
    options = COMMANDS["update"].parser().read(f"{own} -- {command}".split())
    assert (str(options.folder), options.timeout_s, options.command) == ("run", 5, command.split())


def test_an_unknown_flag_before_the_command_is_refused():
    with pytest.raises(UsageError, match="did you mean --results-change"):
        COMMANDS["update"].parser().read(["run", "--result-change", "--", "train.py"])


def test_two_dashes_end_the_flags_of_other_commands():
    parser = Parser("report", "")
    parser.add_argument("folder")
    assert parser.read(["--", "--folder"]).folder == "--folder"
