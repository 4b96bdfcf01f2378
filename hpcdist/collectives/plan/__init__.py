"""Plans: collectives whose ranks have agreed and chosen once, and which are bound to their arrays."""
