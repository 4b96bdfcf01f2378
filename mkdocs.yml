site_name: hpcdist
site_description: All-reduce algorithms and data-parallel training for MPI clusters
theme:
  name: readthedocs
  highlightjs: false
use_directory_urls: false  # so that the site can be opened from the file system
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
hooks:
  - docs/hooks.py
exclude_docs: |
  hooks.py
  __pycache__/
not_in_nav: |
  reports/
markdown_extensions:
  - pymdownx.highlight:
      noclasses: true  # needs neither a style sheet nor a script
  - pymdownx.superfences
  - toc:
      permalink: true
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            docstring_style: google
            docstring_section_style: list
            members_order: source
            merge_init_into_class: true
            show_root_heading: false
            show_source: false
nav:
  - Overview: index.md
  - Collectives:
      - concepts.md
      - collectives.md
      - dropin.md
      - algorithms.md
      - reproducibility.md
      - tuning.md
      - gpu.md
      - graphs.md
      - simulator.md
      - analyze.md
      - slow-hosts.md
      - accuracy.md
  - Training:
      - training.md
      - own-models.md
      - large-models.md
      - own-loop.md
      - data.md
      - feature-combinations.md
      - checkpoints.md
      - checkpoint-format.md
      - compression.md
      - pipelines.md
      - experts.md
      - asynchronous-training.md
      - pytorch.md
      - pytorch-gpu.md
      - frameworks.md
      - pytorch-adapters.md
  - Runtimes:
      - fault-tolerance.md
      - replication.md
      - controller.md
  - Clusters:
      - slurm.md
      - troubleshooting.md
      - administrators.md
      - virtual-hosts.md
  - Reference:
      - command-line.md
      - limitations.md
      - results.md
      - benchmarks.md
      - public-api.md
      - upgrading.md
      - architecture.md
      - contributing.md
