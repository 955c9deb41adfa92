name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Together, the parts of `.ci/long` take longer than one job may.
  list:
    runs-on: ubuntu-24.04
    outputs:
      scripts: ${{ steps.list.outputs.scripts }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: echo "scripts=$(.ci/long --list | jq -Rnc '["long " + inputs, "advisories"]')" >> "$GITHUB_OUTPUT"

  check:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        script: ${{ fromJSON(needs.list.outputs.scripts) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.95-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # `.ci/long upgrade` builds the last release
      - uses: ./.github/actions/check
      - run: .ci/${{ matrix.script }}

  macos:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup default 1.95
      - run: ulimit -n 10240 && cargo test --release --workspace --locked --no-fail-fast
