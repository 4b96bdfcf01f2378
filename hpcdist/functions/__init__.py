"""Users' all-reduce functions of (comm, buffer): the communicators that they get, and their verification."""
