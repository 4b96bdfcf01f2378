"""`hpcdist run --restarts`: start a program again, within the same allocation, when a rank or a host fails.

The command keeps one agent on each host and asks it for its status twice a second. It thus notices a failure without
Slurm or MPI, and the ranks' own communication is untouched. Nothing here imports MPI.

Modules:
    options: The flags.
    attempts: The main loop: choose hosts, start an attempt, watch it, end it, and find its cause.
    policy: Which hosts an attempt gets, and when to give up.
    record: The file of attempts, and the goodput.
    places: The hosts of this machine or of a Slurm allocation.
    hosts: The connections to the agents.
    agent: The process on each host.
    reports: What ranks and their parents send to the agent.

If rank 0 moves, a `MASTER_ADDR` that is derived from its host's name follows it: `n1-ib0` becomes `n2-ib0`.
"""
