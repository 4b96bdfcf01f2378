"""Fixtures, reference implementations and cases that several test folders share."""
