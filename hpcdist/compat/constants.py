"""Constants that a release has offered, and that hpcdist no longer uses."""

CONTENDS = 1.3
RUN_OFF = 3
