# The pages of docs/ as a site: scripts/docs builds it.
site_name: !ENV [DOCS_TITLE, torchft-plus]
site_description: Quorum-based fault tolerance for TorchTitan and PyTorch
docs_dir: ../docs
site_dir: ../build/site
exclude_docs: __pycache__
hooks:
  - ../scripts/docs_hooks.py
validation:
  anchors: warn

extra:
  version:
    provider: !ENV [DOCS_VERSIONS, none]  # A release has a menu of all versions.

theme:
  name: material
  font: false  # Nothing comes from the network.
  features: [navigation.sections, content.code.copy]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - pymdownx.superfences
  - toc:
      permalink: true

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [..]
          options:
            allow_inspection: false  # The sources are read and not imported, so torch is not needed.
            docstring_options:
              warn_missing_types: false
              warn_unknown_params: false  # Our docstrings describe "rank, world_size" in one entry.
            extensions: ["../scripts/docs_hooks.py:InheritedDocstrings"]
            heading_level: 3
            inherited_members: true
            members_order: source
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
