"""Explain a real run from the events that `util.recorder` has recorded. Nothing here needs MPI.

Modules:
    launches: Read the files, and sort them into launches.
    events: One table of all ranks' events, in which sends are paired with receives.
    stretches: What one rank does between its spans' starts and ends.
    clocks: Put the ranks' times on one clock.
    arrivals: When each rank arrives at each collective, and why it is late.
    account: Divide a rank's time into parts that add up.
    links: Find slow links.
    summary: The contents of summary.json. `text` prints it.
    trace: The Chrome trace, in the format of `chrome`.
    figure: Typical steps and one all-reduce as a picture.
    command: `hpcdist timeline`.
"""
