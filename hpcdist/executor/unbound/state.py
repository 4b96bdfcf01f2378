"""The layout of the int64 tables with which Python and compiled code describe a blocking call."""

from __future__ import annotations

from hpcdist.executor.compiled import HEAD

# The *state* belongs to a communicator. It starts with the header of `executor.compiled`, which holds the position in
# the running stage and the addresses of MPI functions.
STAGE = HEAD  # address of the running stage, or 0 between calls
RUNS = HEAD + 1  # number of calls so far
ELEMENTS = HEAD + 2  # length of the whole array
KEY = HEAD + 3  # what the ranks compare besides the program: the length, or a hash of unequal counts
SOURCE, TARGET = HEAD + 4, HEAD + 5  # addresses that element 0 of the whole array has, or would have, in each buffer
SOURCE_STARTS, TARGET_STARTS = HEAD + 6, HEAD + 7  # addresses of unequal chunk offsets, or 0 for near-equal chunks
LARGEST = HEAD + 8  # with unequal chunks, the elements in the largest chunk of any rank
SCRATCH = HEAD + 9  # address of the scratch buffer
IRECV, COMM, TAG = HEAD + 10, HEAD + 11, HEAD + 12
SENT_CHECK, RECEIVED_CHECK = HEAD + 13, HEAD + 14  # addresses of the buffers for check messages
BARRIER = HEAD + 15  # address of the flag barrier's job, if the ranks share memory
READER, PROCESSES = HEAD + 16, HEAD + 17  # addresses of `process_vm_readv` and of the ranks' process IDs
VECTORS = HEAD + 18  # space for its two `struct iovec`
STATE_WORDS = HEAD + 22

# Every stage starts with these words.
RUN = 0  # address of the compiled function that takes (state, stage) and returns a code
NEXT = 1  # address of the following stage, or 0
IDENTITY = 2  # in the first stage: a hash of the arguments that the ranks compare
ITEMSIZE = 3  # bytes per element of the array
OPERAND = 4  # bytes per number that is reduced; an element can consist of several
CHUNKS = 5
STAGE_WORDS = 6

# A check starts with a header of two words, IDENTITY and KEY. The payload follows.
CHECK_HEADER = 16  # bytes
INVALID = -1  # the identity of a call that matches no other, not even another invalid one

# Return codes, in addition to those of `executor.compiled`.
DIFFERENT = -3  # the ranks make different calls; no output was written
REFUSED = -4  # the compiled entry cannot take these arrays; nothing was sent
UNREADABLE = -5  # the kernel refused to read the array of another rank
