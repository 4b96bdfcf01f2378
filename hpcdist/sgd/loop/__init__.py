"""`hpcdist.Run`, which makes a user's own training loop resumable. See docs/own-loop.md.

Modules, from the user's loop downwards. Those named `torch_*` are imported only if the program has imported PyTorch.
    run: The public class.
    driver: The two loops, and the position in them.
    saver: When the ranks save or stop.
    batches, torch_loader: Continue a loader in mid-epoch.
    parts, torch_parts, torch_step: Take the state from the user's objects, and give it back.
    storage, destinations: That state in a checkpoint.
    variables, flow, kept: Find the unsaved variables, decide which of them matter, and keep those.
    choices: Find the losses, functions and layers that a stopped loop had replaced.
    syntax, frames, objects, layers: Read the program's source and frames, and look into its objects and modules.
    seeds: Random numbers as a function of the position.
"""
