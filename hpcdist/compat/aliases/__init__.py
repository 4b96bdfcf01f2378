"""The table of old import paths and module-level names, each with its replacement.

Paths are relative to `hpcdist`. There are four kinds of entry:

    "old.module": "new.module"                    a module has moved
    "module:old_name": "new.module:new_name"      a function, class or constant has moved or was renamed
    "old.module:__main__": "new.module:command"   a `python -m` program was removed
    "module:__call__": "new.module:function"      a module has taken the name of a function in its package

A name in a module that has moved is listed under the module's new path. Renamed methods, flags and flag values are not
listed here: their aliases are defined in the code, next to the new names.
"""

from hpcdist.compat.aliases import collectives, tools, training

ALIASES = collectives.ALIASES | tools.ALIASES | training.ALIASES
# Packages that have moved with all their modules. An entry of `ALIASES` takes precedence.
MOVED_PACKAGES: dict[str, str] = {
    "analyze": "tools.analyze",
    "bench": "tools.bench",
    "cluster": "tools.cluster",
    "doctor": "tools.doctor",
    "planner": "tools.planner",
    "executor": "collectives.executor",
    "tuning": "collectives.tuning",
    "gradients": "sgd.reduction",
    "asynchrony": "train.asynchrony",
}
