"""MkDocs hooks: add the API reference and the reports in results/ to the site."""

from __future__ import annotations

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

import hpcdist

DOCS = Path(__file__).parent
RESULTS = DOCS.parent / "results"
MODULE_CELL = re.compile(r"^\| `(hpcdist[\w.]*)` \|", re.MULTILINE)
MODULES = MODULE_CELL.findall((DOCS / "limitations.md").read_text(encoding="utf-8"))
# The names that open the page of the package. The others follow in alphabetical order.
FIRST = (
    *("allreduce", "plan", "Plan", "empty", "select_gpu", "DistributedOptimizer", "DistributedSampler", "Run"),
    *("StopSignal", "reduce_scatter", "allgather", "bcast", "reduce", "gather", "scatter", "alltoall", "barrier"),
    *("global_sum", "wrap"),
)
# The members to show of the modules that consist mostly of internal helpers.
SHOWN = {
    "hpcdist.mpi.world": ("world",),
    "hpcdist.algorithms": (
        *("register", "supports", "allow", "allreduce", "reduce_scatter", "allgather", "reduce", "bcast"),
        *("ring", "halving_doubling", "binary_blocks", "circulant", "double_binary_trees", "recursive_doubling"),
        *("tree", "direct", "hierarchical"),
    ),
    "hpcdist.simulate.timeline": ("Event", "write_chrome_trace"),
    "hpcdist.faults.raft.core": ("Role", "Group", "State", "step"),
}


def on_config(config: MkDocsConfig) -> None:
    """Add a navigation entry for each public module."""
    config.nav.append({"API reference": [{module: f"api/{module}.md"} for module in MODULES]})


def api_page(module: str) -> str:
    """Return the Markdown of a module's reference page."""
    # The controller's clients and arrays inherit most of their methods from internal classes.
    options = "    options:\n      inherited_members: true\n" if module == "hpcdist.controller" else ""
    if module == "hpcdist":
        members = ", ".join(dict.fromkeys([*FIRST, *hpcdist.__all__]))
        options = f"    options:\n      group_by_category: false\n      members: [{members}]\n"
    elif module in SHOWN:
        options = f"    options:\n      members: [{', '.join(SHOWN[module])}]\n"
    return f"# {module}\n\n::: {module}\n{options}"


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Generate the API pages, and copy results/ to reports/, the README, the changelog and the job scripts' index."""
    for source, name in (("README.md", "index.md"), ("CHANGELOG.md", "changelog.md")):
        text = (DOCS.parent / source).read_text(encoding="utf-8")
        text = re.sub(r"]\((?=results/|jobscripts/|CHANGELOG)", "](../", text).replace("](docs/", "](")
        files.append(File.generated(config, name, content=text))
    files.append(File.generated(config, "jobscripts.md", abs_src_path=str(DOCS.parent / "jobscripts" / "README.md")))
    for module in MODULES:
        files.append(File.generated(config, f"api/{module}.md", content=api_page(module)))
    for path in sorted(RESULTS.rglob("*.*")):
        files.append(File.generated(config, f"reports/{path.relative_to(RESULTS).as_posix()}", abs_src_path=str(path)))


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Link to the generated pages, and drop the word by which a console block tells the tests where to run."""
    if page.file.src_uri == "limitations.md":
        markdown = MODULE_CELL.sub(r"| [`\1`](api/\1.md) |", markdown)
    markdown = markdown.replace("](../results/", "](reports/").replace("](../jobscripts/README.md", "](jobscripts.md")
    markdown = markdown.replace("](../CHANGELOG.md", "](changelog.md").replace("](../README.md", "](index.md")
    return re.sub(r"^```console \w+$", "```console", markdown, flags=re.MULTILINE)
