"""The engine for host arrays, which runs the unbound programs of blocking calls and of plans.

| Module | Contents |
|---|---|
| `arguments` | What an engine is given: a typed program, the memory of a node, and the arguments of a run |
| `reference` | The interpreter in Python, with explicit mpi4py calls. kernels/engine/ has the same in C |
| `executor` | Chooses the interpreter, waits for its runs, and reports errors and hangs |
| `banks` | The shared memory of a communicator or a plan |
| `bound` | A program with fixed arguments, as a plan uses it |
| `programs` | Builds the program of a decision, for blocking calls and plans alike |
| `plans` | Binds such a program to the arrays of a plan |
"""
