"""How a rank's process ends, or outlives its group."""
