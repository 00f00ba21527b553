# The site. `make docs` builds it into build/site; every warning is an error.
site_name: Atoll
site_description: Train one model on machines in different places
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
  - Guide:
      - Start: README.md
      - Start a whole run: docs/up.md
      - Leave a run overnight: docs/overnight.md
      - Everyday questions: docs/everyday.md
      - What Atoll changes: docs/changes.md
      - Your trainer: docs/trainers.md
      - Your loop: docs/your-loop.md
      - Split a model: docs/split-models.md
      - An adapter: docs/adapters.md
      - Start a run by hand: docs/by-hand.md
      - Plan and operate a run: docs/running.md
      - How a run ends: docs/contract.md
      - When something fails: docs/failures.md
      - Security: SECURITY.md
      - How it works: docs/method.md
      - Try your own method: docs/simulate.md
      - Results: docs/results.md
      - When to use something else: docs/alternatives.md
  - Reference:
      - Settings: docs/settings.md
      - Commands: docs/commands.md
      - Python: docs/python.md
      - Changelog: CHANGELOG.md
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
