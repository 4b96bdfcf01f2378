"""`hpcdist bench reproducible`: the cost of results that do not depend on the ranks."""
