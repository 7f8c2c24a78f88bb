name: Test tier

on:
  workflow_call:
    inputs:
      tier:
        description: --ci or --long
        required: true
        type: string

permissions:
  contents: read

jobs:
  test:
    name: .ci/run ${{ inputs.tier }}
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container:
      # .ci/run installs Debian's packages as root. The tests make network namespaces and mount file systems.
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 2g
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run "$TIER"
        env:
          TIER: ${{ inputs.tier }}
