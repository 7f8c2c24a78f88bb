"""The seeds and random generators that the data sees."""
