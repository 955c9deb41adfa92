name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        script: [long, advisories]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.95-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # `.ci/long upgrade` builds the last release
      - uses: ./.github/actions/check
      - run: .ci/${{ matrix.script }}
