"""All-reduce and other collectives: argument checks across ranks, algorithm selection, and reusable plans."""
