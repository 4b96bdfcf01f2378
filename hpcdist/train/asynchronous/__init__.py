"""Asynchronous training (`hpcdist train --preset`): start-up, server and worker roles, and logging of results."""
