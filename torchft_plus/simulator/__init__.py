"""A seeded simulation of whole runs: production code on simulated clocks, threads and networks (docs/contributing.md).

python -m torchft_plus.simulator --seeds 1000        # many schedules of failures
python -m torchft_plus.simulator --seed 17 --trace   # one again, event by event
"""
