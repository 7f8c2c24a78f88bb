"""The private programs that SLURM batch scripts call. Users keep their scripts, so the arguments must stay valid."""
