"""The recorder's notes equal what a script itself computes."""

import json
import os
import subprocess
import sys

import pytest
import torch

from torchft_plus.core.launch.host.rank_environment import patching_path
from torchft_plus.core.process import recorder_notes, verify_orders
from torchft_plus.core.recording import channel
from torchft_plus.core.recording.measures import print_of
from torchft_plus.core.recording.recorder import Framework, Recorder, skip
from torchft_plus.tools.verify import stock_job

SCRIPT = """
import json, torch
from torch import nn

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        while True:
            yield torch.randn(4)

body, head = nn.Sequential(nn.Linear(4, 4), nn.Dropout()), nn.Linear(4, 1)
optimizers = [torch.optim.SGD(body.parameters(), 0.1), torch.optim.Adam(head.parameters(), 0.2)]
compiled = torch.compile(body, backend="aot_eager", fullgraph=True)
for batch in torch.utils.data.DataLoader(Stream(), 8):
    body(torch.ones(4))  # It has no backward.
    loss = head(compiled(batch)).square().mean()
    loss.backward()
    norm = nn.utils.clip_grad_norm_([*body.parameters(), *head.parameters()], 0.01)
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()
    print(json.dumps([batch.tolist(), loss.item(), norm.item()]), flush=True)
"""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_compiled_loop_with_two_models_is_noted(tmp_path):
    variables = {
        "RANK": "0",
        "WORLD_SIZE": "1",
        verify_orders.VARIABLE: str(tmp_path),
        verify_orders.STOCK_VARIABLE: "1",
        recorder_notes.VARIABLE: recorder_notes.RecorderSettings(0, last_step=3).text(),
    }
    environment = os.environ | variables | patching_path(os.environ)
    lines = subprocess.check_output([sys.executable, "-c", SCRIPT], env=environment, timeout=560).splitlines()
    noted = stock_job.trace_in(verify_orders.Marks(tmp_path))
    assert list(noted.steps) == [1, 2, 3] and noted.is_stopped and noted.data_draws and noted.is_coarse
    for step, (batch, loss, norm) in zip(noted.steps.values(), map(json.loads, lines), strict=True):
        assert step.batches == [print_of(torch.tensor(batch))] and step.rates == [0.1, 0.2]
        assert (step.loss, step.unclipped_norm, step.gradient_norm) == pytest.approx(
            (loss, norm, 0.01), rel=1e-4
        )


def test_a_print_tells_batches_apart():
    rows = torch.arange(6.0).reshape(3, 2)
    batches = [
        rows,
        rows.flip(0),
        rows.reshape(2, 3),
        rows.long(),
        rows.long().flip(0),
        rows.to_sparse(),
        "a",
        "b",
    ]
    assert len({print_of({"x": [batch]}) for batch in batches}) == len(batches)
    assert not print_of(object()).exact


@pytest.mark.parametrize(("stock_group_size", "noted"), [(1, [1]), (0, [])])
def test_only_the_stock_job_takes_a_step_without_a_manager(stock_group_size, noted, monkeypatch):
    """On a GPU, a restarted TorchTitan rank warms up and initializes its optimizer before it has a Manager."""
    notes = []
    monkeypatch.setattr(channel, "send", lambda _, **note: notes.append(note))
    monkeypatch.setenv("WORLD_SIZE", "1")
    if stock_group_size:
        monkeypatch.setenv(verify_orders.STOCK_VARIABLE, str(stock_group_size))
    recorder = Recorder()
    recorder.recorder_settings = recorder_notes.RecorderSettings(0)
    recorder.follow_trainer(
        Framework(lambda _: 0, lambda _: {recorder_notes.TOTAL_STEPS: 9}, skip, skip), None
    )
    recorder.unseen = [print_of(torch.ones(4))]
    recorder.backward_ended([torch.ones(())])
    recorder.update_begins(torch.optim.SGD(torch.nn.Linear(1, 1).parameters()))
    assert [note["step"]["step"] for note in notes if "step" in note] == noted
