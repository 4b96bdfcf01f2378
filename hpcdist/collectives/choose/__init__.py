"""Choose the algorithm of a collective. `decide` asks the caller's request, a selection table and the cost model."""
