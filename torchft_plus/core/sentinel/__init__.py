"""The sentinel detects replicas that diverge, names them, and heals them or ends the run (promise P11)."""
