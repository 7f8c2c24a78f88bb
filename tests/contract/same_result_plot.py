"""Draws the plot in docs/data.md: ``same_result_plot.py CURVES.json PICTURE.png``. See ``test_same_result_sft.py``."""

import json
import sys
from pathlib import Path

from matplotlib.figure import Figure


def by_step(values):
    return tuple(zip(*sorted((int(step), value) for step, value in values.items()), strict=True))


def draw(curves):
    figure = Figure(figsize=(8, 4), dpi=110, layout="constrained")
    above, below = figure.subplots(2, 1, sharex=True, height_ratios=[4, 1])
    above.plot(*by_step(curves["stock"]), color="0.78", linewidth=5, label="torchrun, no failures")
    above.plot(
        *by_step(curves["ours"]), "o-", linewidth=1.1, markersize=2.5, label="torchft_plus, with failures"
    )
    below.step(*by_step(curves["groups"]), where="mid")
    for action, step in curves["faults"]:
        label, colour = ("group killed", "C3") if action == "kill" else (action.replace(" ", " to "), "C2")
        for axes in (above, below):
            axes.axvline(step - 0.5, color=colour, linestyle=":", linewidth=1.2)
        above.text(step, 0.97, label, color=colour, va="top", transform=above.get_xaxis_transform())
    above.set_title(f"The same loss at every step: the largest difference is {curves['loss_difference']:.0e}")
    above.set_ylabel("training loss")
    above.legend(loc="upper right", bbox_to_anchor=(1, 0.88), framealpha=1)
    most = max(curves["groups"].values())
    below.set(xlabel="step", ylabel="groups", ylim=(0.5, most + 0.5), yticks=range(1, most + 1))
    for axes in (above, below):
        axes.spines[["top", "right"]].set_visible(False)
    return figure


if __name__ == "__main__":
    draw(json.loads(Path(sys.argv[1]).read_text())).savefig(sys.argv[2], metadata={"Software": None})
