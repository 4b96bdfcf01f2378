"""The executor of blocking calls, whose programs take their buffers and element count at run time.

A call runs one or two *stages*. The first always checks that all ranks make the same call, and may carry the data too.

| Module | Contents |
|---|---|
| `executor` | The state of one communicator, and the loop that waits for a call to complete |
| `state` | The layout of the integer tables that compiled code reads |
| `entry`, `entry_loops` | The compiled path from NumPy arrays to the program for their size |
| `messages`, `message_loops`, `message_python` | The stage that runs a schedule with MPI messages |
| `shared`, `shared_loops` | The stages that run a schedule through shared memory |
"""
