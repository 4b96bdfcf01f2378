"""Algorithm selection for `algorithm="auto"`: selection tables from a sweep, with the cost model as the fallback."""
