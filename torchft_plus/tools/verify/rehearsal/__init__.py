"""``launch.rehearse``: takes the real job through a kill, a return, a stop and a resume on its own hosts (docs/verify.md)."""
