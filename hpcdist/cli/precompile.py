"""The command `hpcdist precompile`: check the C extensions, and compile the simulator before its first use."""

from __future__ import annotations

import click

from hpcdist.kernels import extension


def _compile_simulator() -> str:
    """Fill the simulator's cache, and return a description of the outcome."""
    from hpcdist.simulate import compilation, flow_loops  # imports Numba, which is slow

    if not compilation.is_enabled():
        return "plain Python, because Numba is missing or disabled; pip install numba installs it"
    folder = flow_loops.cache_folder()
    if folder is None:
        raise click.ClickException("the simulator cannot be cached; set NUMBA_CACHE_DIR to a writable directory")
    return f"cached in {folder.parent}"


@click.command()
def precompile() -> None:
    """Check that the C extensions load, and compile the network simulator for this CPU model.

    pip builds the C extensions, which run the collectives and codecs, when it installs hpcdist. Numba compiles the
    simulator, and caches it for each user.
    """
    extensions = {name: extension.load(name) for name in (extension.ENGINE, extension.LOOPS)}
    for name, loaded in extensions.items():
        click.echo(f"C extension {name}: {loaded.module.__file__ if loaded.module else 'not loaded'}")
    click.echo(f"simulator: {_compile_simulator()}")
    for name, loaded in extensions.items():
        if loaded.module is None:
            problem = f"{name} is not loaded, because {extension.cause(name)}; {extension.remedy(name)}"
            raise click.ClickException(loaded.error or problem)
