"""The differential test: whatever fails, a job under torchft_plus leaves what it leaves under stock torchrun.

``traits.py`` draws a case from a seed, and ``jobs/`` has its script for each front end. ``play.py`` runs that twice,
``disturbances.py`` acts on our run, and ``judge.py`` compares the two. ``known.py`` lists what fails today.
"""
