"""`hpcdist simulate` and `hpcdist place`."""
