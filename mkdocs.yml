site_name: hpcdist
site_description: All-reduce algorithms and data-parallel training for MPI clusters
theme:
  name: readthedocs
  highlightjs: false
extra_css:
  - site.css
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
  - attr_list  # gives each generated subcommand its full name as the anchor
  - mkdocs-click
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
            separate_signature: true
            show_signature_annotations: true
            show_source: false
nav:
  - Overview: index.md
  - Start:
      - tutorial.md
      - three-algorithms.md
      - verify.md
      - concepts.md
  - All-reduce:
      - collectives.md
      - gpu.md
      - tuning.md
      - training-study.md
      - timeline.md
  - Training:
      - own-loop.md
      - checkpoints.md
      - run.md
      - resuming.md
      - training.md
      - own-models.md
      - data.md
  - Clusters:
      - slurm.md
      - sites.md
      - jobscripts.md
      - fault-tolerance.md
      - troubleshooting.md
  - PyTorch:
      - pytorch.md
  - More ways to train:
      - reproducibility.md
      - compression.md
      - pipelines.md
      - experts.md
      - asynchronous-training.md
  - Other tools:
      - dropin.md
      - analyze.md
      - simulator.md
      - virtual-hosts.md
      - controller.md
      - graphs.md
      - replication.md
  - Reference:
      - command-line.md
      - training-reference.md
      - algorithms.md
      - formats.md
      - checkpoint-format.md
      - limitations.md
      - administrators.md
      - public-api.md
      - changelog.md
  - Measurements:
      - results.md
      - methods.md
  - Development:
      - architecture.md
      - contributing.md
