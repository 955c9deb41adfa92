name: Prepare the checks
description: Installs what `.ci/tools` needs in a Debian container with Rust
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add clippy rustfmt
        apt-get update -qq
        apt-get install -qq --no-install-recommends python3-venv python3-pip python-is-python3
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
