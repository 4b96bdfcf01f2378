"""The `hpcdist train` and `hpcdist evaluate` commands. Start reading at `loop`, the synchronous training loop."""
