"""Judge benchmark logs and find slow hosts: `hpcdist analyze`, `compare` and `slow-hosts`."""
