# The site. `make docs` builds it into build/site; every warning is an error.
site_name: Atoll
site_description: Train one model on several machines, without a fast network
docs_dir: docs
site_dir: build/site
edit_uri: ""
theme:
  name: material
  font: false  # nothing is loaded from other hosts
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      accent: teal
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      accent: teal
  features:
    - navigation.sections
    - navigation.tabs
    - navigation.tabs.sticky
    - navigation.footer
    - navigation.top
    - content.code.copy
    - toc.follow
hooks:
  - scripts/docs_site.py
watch: [README.md, SECURITY.md, CONTRIBUTING.md, examples, studies, src]
extra_css: [site.css]
validation:
  nav:
    omitted_files: ignore
  links:
    anchors: warn
    unrecognized_links: warn
    absolute_links: warn
markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_style: google
            heading_level: 3
            members_order: source
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            show_labels: false
            show_symbol_type_heading: true
            show_symbol_type_toc: true
            signature_crossrefs: true
            line_length: 88
nav:
  - Getting started:
      - Atoll: README.md
      - docs/getting-started/installation.md
      - docs/getting-started/tutorial.md
      - docs/getting-started/gpu-check.md
      - docs/getting-started/faq.md
      - docs/contents.md
  - Guides:
      - docs/guides/trainer.md
      - docs/guides/own-loop.md
      - docs/guides/remote-machines.md
      - docs/guides/clusters.md
      - docs/guides/multi-gpu.md
      - docs/guides/split-models.md
      - docs/guides/own-data.md
      - docs/guides/spot-machines.md
      - docs/guides/buckets.md
      - docs/guides/run-file.md
      - docs/guides/plan.md
      - docs/guides/monitoring.md
      - docs/guides/notifications.md
      - docs/guides/download.md
      - docs/guides/resume.md
      - docs/guides/manual-start.md
      - docs/guides/adapters.md
      - docs/guides/simulate.md
      - docs/guides/troubleshooting.md
  - Concepts:
      - docs/concepts/overview.md
      - docs/concepts/fault-tolerance.md
      - docs/concepts/method.md
      - docs/concepts/results.md
      - docs/concepts/alternatives.md
      - SECURITY.md
  - Reference:
      - docs/reference/trainers.md
      - docs/reference/batch-size.md
      - docs/reference/learning-rate.md
      - docs/reference/data.md
      - docs/reference/saving.md
      - docs/reference/launching.md
      - docs/reference/outcomes.md
      - docs/reference/resources.md
      - docs/reference/syncer.md
      - docs/reference/loops.md
      - docs/reference/commands.md
      - docs/reference/settings.md
      - docs/reference/python.md
      - docs/reference/glossary.md
      - CHANGELOG.md
  - Contributing:
      - Setup and style: CONTRIBUTING.md
      - Architecture: docs/contributing/architecture.md
      - Protocol: docs/contributing/protocol.md
      - Map of the source: docs/contributing/map.md
      - The built-in trainer: docs/contributing/demo.md
      - Faults on purpose: docs/contributing/chaos.md
      - Tests of failures: docs/contributing/failure-tests.md
      - Measurements: docs/contributing/measurements.md
      - Studies: studies/README.md
      - Decisions: docs/decisions/README.md
