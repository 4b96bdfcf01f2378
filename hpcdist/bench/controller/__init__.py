"""One client that commands hosts, beside others that do.

`report` has the options and `tables` the text. `ranks` measures calls, stages and clients, `steps` pipelines and sums
over islands, `kills` islands that come and die, and `scale` thousands of hosts. All of them call `functions`.
"""
