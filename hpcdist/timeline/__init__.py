"""Explain a real run from the events that `util.recorder` has recorded. Nothing here needs MPI.

Modules:
    events: Read the ranks' records into one table, and pair sends with receives.
    clocks: Put the ranks' times on one clock.
    summary: Where each rank's time has gone, and which rank is late.
    trace: The Chrome trace.
    figure: The last steps and one all-reduce as a picture.
    command: `hpcdist timeline`.
"""
