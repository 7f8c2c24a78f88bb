name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        part: [1/8, 2/8, 3/8, 4/8, 5/8, 6/8, 7/8, 8/8]
    uses: ./.github/workflows/tier.yml
    with:
      tier: --long
      part: ${{ matrix.part }}
