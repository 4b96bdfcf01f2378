"""`hpcdist job`: the launch layer behind the job scripts.

`plan` derives a `shape` from the allocation, and `command_line` gives it to one of the site's `launchers`. `supervise`
runs the commands, or `host_script` has a shell run them if Python is only inside a container. `rank` is the parent of
each rank, and gives it its `devices`. `outcome` judges the result from the run's record and the job's `state`.
"""
