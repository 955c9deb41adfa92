"""Draws docs/benchmark.svg from the results of `compare apps`. Needs matplotlib.

Usage: chart.py docs/benchmark.json docs/benchmark.svg
"""

import json
import sys
from statistics import median

import matplotlib.pyplot as plt

WORKLOADS = {
    "set": "SET",
    "set, pipeline 16": "SET, pipeline of 16",
    "multi, one hot key": "MULTI with a hot key",
    "script: rate limit": "rate limiter script",
    "script: job": "job script",
    "get": "GET",
    "bullmq: work": "BullMQ jobs",
}
SETUPS = {
    "SageDB, at the leader": ("SageDB, clients at the leader", "#2e7d5b"),
    "SageDB, 1 group": ("SageDB, clients spread over all nodes", "#8cc7a9"),
    "Redis, WAITAOF": ("Redis, waiting for a replica's disk (WAITAOF)", "#c8553d"),
    "Redis": ("Redis, not waiting", "#c9c9c9"),
}

with open(sys.argv[1]) as file:
    cells = json.load(file)["cells"]


def figure(workload, setup):
    """The median of all rounds, or None if there is no such measurement."""
    if setup == "Redis, WAITAOF" and workload == "get":
        return None  # Reads don't wait.
    found = [cell["figure"] for cell in cells if (cell["workload"], cell["setup"]) == (workload, setup)]
    return median(found) if found else None


plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "sagedb", "font.size": 9})
chart, axes = plt.subplots(figsize=(8, 5), layout="constrained")
for row, workload in enumerate(WORKLOADS):
    figures = {setup: value for setup in SETUPS if (value := figure(workload, setup))}
    for at, (setup, value) in enumerate(figures.items()):
        name, colour = SETUPS[setup]
        y = row + 0.21 * (at - (len(figures) - 1) / 2)
        bar = axes.barh(
            y, value / max(figures.values()), 0.19, color=colour, label=name if row == 0 else None
        )
        axes.bar_label(bar, [f"{round(value, -2):,.0f}"], padding=3, fontsize=8)
axes.set(yticks=range(len(WORKLOADS)), yticklabels=WORKLOADS.values(), xticks=[], xlim=(0, 1.1))
axes.set_title(
    "Operations per second with 64 clients; each workload has its own scale", loc="left", fontsize=10
)
axes.invert_yaxis()
axes.tick_params(length=0)
axes.spines[:].set_visible(False)
chart.legend(loc="outside lower center", ncols=2, frameon=False)
chart.savefig(sys.argv[2], metadata={"Date": None} if sys.argv[2].endswith(".svg") else None)
