"""Name slow or failing hosts, links and racks by comparing the same test on different hosts.

- `results`: benchmark tables as rates relative to the healthy hosts.
- `diagnosis`, `groups`: the faults that explain the results.
- `search`: the pairs of hosts to test next. Like the diagnosis, it is a pure function of the results.
- `saved`, `command`: comparing logs for `hpcdist analyze`, and running the search for `hpcdist slow-hosts`.
- `report`: the output of both.
"""
