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

nav:
  - Home: index.md
  - Start:
      - quickstart.md
      - how-it-works.md
      - verify.md
  - TorchTitan:
      - torchtitan.md
      - constant-batch.md
      - checkpoints.md
      - torchtitan-components.md
      - diloco.md
      - gpus.md
  - Clusters:
      - clusters/README.md
      - clusters/slurm.md
      - clusters/kubernetes.md
      - clusters/hosts.md
      - security.md
      - lighthouse.md
  - Operate:
      - monitoring.md
      - alerts.md
      - scaling.md
      - updates.md
      - restarts.md
      - hangs.md
      - bad-data.md
      - fault-injection.md
      - troubleshooting.md
  - Other trainers:
      - scripts.md
      - pytorch.md
      - frameworks.md
      - trainer.md
      - accelerate.md
      - lightning.md
      - data.md
      - saving.md
      - autosave.md
      - large-models.md
      - reinforcement-learning.md
      - from-torchft.md
  - Rules behind the guides:
      - reference/verification.md
      - reference/torchtitan-plugin.md
      - reference/batches.md
      - reference/checkpoint-folders.md
      - reference/communicators.md
      - reference/launcher.md
      - reference/slurm-jobs.md
      - reference/kubernetes-objects.md
      - reference/lighthouse-service.md
      - reference/reports.md
      - reference/launches.md
      - reference/scaling-and-updates.md
      - reference/restart-rules.md
      - reference/fault-detection.md
      - reference/chaos.md
  - Reference:
      - configuration.md
      - api.md
      - reservations.md
      - events.md
      - deadlines.md
      - limits.md
      - toml-tables.md
      - benchmarks.md
      - benchmark-tables.md
      - changelog.md
  - Develop:
      - architecture.md
      - protocol.md
      - internals.md
      - contributing.md

extra:
  version:
    provider: !ENV [DOCS_VERSIONS, none]  # A release has a menu of all versions.

theme:
  name: material
  font: false  # No web fonts. Only pages with a diagram use the network, for mermaid.js.
  features: [navigation.sections, content.code.copy]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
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
