"""Shared benchmark infrastructure: launching jobs, sampling, and saving and rendering reports."""
