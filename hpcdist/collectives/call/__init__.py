"""The public calls in `calls`, and the state by which a repeated blocking call skips validating and choosing."""
