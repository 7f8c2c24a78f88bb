"""How a rank's process ends, and what it reports then."""
