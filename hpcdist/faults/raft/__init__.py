"""The Raft consensus algorithm, written as pure functions that follow the structure of the paper."""
