"""Partner copies: in-memory checkpoints of the newest state, with each shard stored on two nodes.

    /dev/shm/hpcdist-1000/                   one directory per user ID, mode 0700
      checkpoints-3fa9c1d2e0b4a687/          identifies one training run across its restarts
        step-00000120.9f0c2a7be514/          one committed checkpoint: its step and the ID of the job that wrote it
          share-0001-of-0004                 a local rank's shard: its rows of the arrays, concatenated
          share-0003-of-0004.copy            a copy of the shard of a rank on another node
          manifest.json                      describes the full state; identical on all nodes
        step-00000140.9f0c2a7be514.tmp/      being written, or left over from a killed run

The files are in tmpfs, so they survive the job but not the node. A job that has lost a node can restart on the
remaining nodes and find every shard there, without reading a checkpoint from the shared file system.

The copies count against the job's memory limit until the run completes. They do not survive a reboot, a job-private
/dev/shm, an epilog that clears it, or systemd's `RemoveIPC`. `hpcdist train` reports a failed copy, and tries again at
the next interval.
"""

from hpcdist.checkpoint.partner.copies import PartnerCopies
from hpcdist.checkpoint.partner.memory import key_of
from hpcdist.checkpoint.partner.recovery import Recovery

__all__ = ["PartnerCopies", "Recovery", "key_of"]
