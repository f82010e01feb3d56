# Runs the long tests that a release requires. See "Scheduled checks" in tests/README.md.
name: Required long tests

on:
  # The scheduled workflow and the release workflow run these tests.
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: |
          names=$(tests/run long --list-required | jq -Rnc '[inputs]')
          echo "names=$names" >>"$GITHUB_OUTPUT"

  test:
    needs: list
    runs-on: ubuntu-latest
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        name: ${{ fromJSON(needs.list.outputs.names) }}
    container:
      image: debian:12
      # The system tests create network namespaces and mount file systems.
      options: --privileged --init
    steps:
      # The upgrade test builds the last release from the Git history.
      - name: Install Git
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/toolchain
      - name: Install the third-party programs
        run: micromamba create -y -p /opt/programs -f tests/runner/programs.yml
      - name: Build and test
        env:
          NK_FORBID_SKIPS: 1
        run: PATH="$PATH:/opt/programs/bin" tests/run long ${{ matrix.name }}
