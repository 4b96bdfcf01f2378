"""Distributed computation graphs, whose nodes call functions on devices or redistribute arrays between them."""
