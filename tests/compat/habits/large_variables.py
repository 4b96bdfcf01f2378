"""A script with a corpus and a deep table among its variables."""

import tracemalloc

import hpcdist

corpus = "to be or not\n" * 4_000_000
table = [[[*range(100)]] * 100] * 100
run = hpcdist.Run("out", save_every=2)
tracemalloc.start()
for step, _ in run.enumerate(range(5)):
    run.values.letter = corpus[table[0][0][step]]
assert tracemalloc.get_traced_memory()[1] < len(corpus) / 2
