"""Check that a run is refused if it would differ from plain PyTorch, and names no difference that it does not have."""

import re

from soak.generated_runs.scientific_tasks import BINARY

REFUSED_KINDS = ("transposed", "one_logit")
# By trait or kind, the last part of each name that the refusal must contain.
NAMED = {
    "tied_by_memory": ("encoder", "decoder"),
    "unfrozen": ("thawed",),
    "unregistered": ("listed",),
    "learned_loss": ("log_variance",),
}


def names_shapes(task, error):
    """Return whether an error has the shapes of the output and the target, for any number of samples."""
    shapes = (", ".join(map(str, shape)) for shape in (task.form.output, task.form.target))
    return all(re.search(rf"\[\w+, {shape}\]", error) for shape in shapes)


def names_parameter(task, error):
    """Return whether an error names a parameter of the task that hpcdist would not train or tie."""
    endings = [NAMED[cause] for cause in (task.kind, *task.traits) if cause in NAMED]
    is_refusal = "not trained despite a gradient" in error or "would be trained apart" in error
    return is_refusal and any(all(name in error for name in names) for names in endings)


def check_accepted(case, printed, steps):
    """Check that a completed run had no reason for a refusal, and no warning about a parameter."""
    task = case.task
    assert (f"add --loss {BINARY}" in printed) == (task.kind == "real_mask"), printed
    causes = {task.kind, *task.traits} & NAMED.keys()
    if steps <= (case.ranks if case.settings.get("preset") else 1):  # perhaps no rank has made a second pass
        causes.discard("unfrozen")
    assert not causes, f"the run was not refused for {causes}"
    warnings = "\n".join(line for line in printed.splitlines() if "warning:" in line)
    named = {name for name, _ in task.model().named_parameters() if re.search(rf"\b{re.escape(name)}\b", warnings)}
    assert not named, f"warnings without cause about {named}:\n{warnings}"
