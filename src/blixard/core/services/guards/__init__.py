"""Guards that keep an operator's mistake from destroying data."""
