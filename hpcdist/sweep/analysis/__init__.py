"""`hpcdist analyze`: compare a benchmark log with what its machine should achieve, and list possible causes."""
