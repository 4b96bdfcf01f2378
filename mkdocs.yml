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
  - tutorial.md
  - All-reduce:
      - algorithms.md
      - own-allreduce.md
      - collectives.md
      - gpu.md
      - measuring.md
  - Training:
      - own-loop.md
      - checkpoints.md
      - training.md
      - models-and-data.md
  - Clusters:
      - clusters.md
      - jobscripts.md
      - failures.md
      - troubleshooting.md
  - Other tools:
      - existing-programs.md
      - other-methods.md
      - predicting.md
  - Reference:
      - results.md
      - limitations.md
      - command-line.md
      - formats.md
      - checkpoint-format.md
      - changelog.md
  - development.md
