"""Asynchronous training (`hpcdist train --preset`): start-up, rank roles, the driver and the recorder."""
