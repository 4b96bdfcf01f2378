"""Crash test of checkpointing: SIGKILL a training run at random moments and verify its checkpoints.

A run is killed and resumed repeatedly until it completes, and then a new run starts. After every kill, all committed
checkpoints are read and compared bit for bit with those of an uninterrupted reference run.

`job` starts the training run and kills its processes, and `chain` repeats the kills and checks what each has left.
"""
