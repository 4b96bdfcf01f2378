"""Plan a large training job before it runs: models, their traffic, and simulated training steps."""
