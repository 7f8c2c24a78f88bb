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
      - Quickstart: quickstart.md
      - How it works: how-it-works.md
      - TorchTitan: torchtitan.md
      - Run on a cluster: clusters/README.md
      - GPUs: gpus.md
      - Rehearse and verify: verify.md
  - Port:
      - PyTorch: pytorch.md
      - Loops in detail: loops.md
      - Frameworks: frameworks.md
      - Trainer: trainer.md
      - Accelerate: accelerate.md
      - Lightning: lightning.md
      - Frameworks in detail: frameworks-details.md
      - From torchft: from-torchft.md
  - Train:
      - TorchTitan in detail: torchtitan-details.md
      - Data: data.md
      - Differences from the stock job: transparency.md
      - Patches and guesses: internals.md
      - Large models: large-models.md
      - Checkpoints: checkpoints.md
      - Autosave: autosave.md
      - DiLoCo and LocalSGD: diloco.md
      - Constant batch: constant-batch.md
      - Reinforcement learning: reinforcement-learning.md
  - Deploy:
      - SLURM: clusters/slurm.md
      - Kubernetes: clusters/kubernetes.md
      - Kubernetes in detail: clusters/kubernetes-details.md
      - Other hosts: clusters/hosts.md
      - Workers: workers.md
      - Operations: operations.md
      - Reservations: reservations.md
      - Several runs on one Lighthouse: shared-lighthouse.md
      - Hangs: hangs.md
      - Gradient spikes: spikes.md
      - Scaling and slow groups: scaling.md
      - Updates and preemption: updates.md
      - Security: security.md
  - Observe:
      - Monitoring: monitoring.md
      - Fault injection: fault-injection.md
      - Troubleshooting: troubleshooting.md
  - Look up:
      - API: api.md
      - Configuration: configuration.md
      - Deadlines: deadlines.md
      - Events: events.md
      - Changelog: changelog.md
  - Evaluate:
      - Limits: limits.md
      - Versions: versions.md
      - Benchmarks: benchmarks.md
      - Benchmark tables: benchmark-tables.md
  - Develop:
      - Architecture: architecture.md
      - Protocol: protocol.md
      - Contributing: contributing.md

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
