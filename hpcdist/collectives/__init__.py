"""All-reduce and the other collectives. Each folder is a stage of a call, and imports only the stages before it.

| Stage | Job |
|---|---|
| `agree` | Validate the arguments, and describe the call that all ranks must make |
| `choose` | Choose the algorithm, the segment sizes and the path of GPU data |
| `run` | Carry out a schedule: on host arrays, on GPUs, with a library, or as explicit code |
| `plan` | Take the ranks through these stages once, and bind the result to arrays |
| `call` | The public calls, and the caches by which a repeated call skips the first stages |
"""
