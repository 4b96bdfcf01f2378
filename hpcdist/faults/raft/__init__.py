"""The Raft consensus algorithm (Ongaro and Ousterhout, 2014), written as pure functions without I/O."""
