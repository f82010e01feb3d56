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
      # The upgrade test builds the last release from the Git history. Node.js needs libatomic1.
      - name: Install Git
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git libatomic1
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - name: Install the third-party programs
        id: programs
        uses: mamba-org/setup-micromamba@v2
        with:
          environment-file: tests/runner/programs.yml
          init-shell: none
      - name: Build and test
        env:
          NK_FORBID_SKIPS: 1
          PROGRAMS: ${{ steps.programs.outputs.environment-path }}
        run: PATH="$PATH:$PROGRAMS/bin" tests/run long ${{ matrix.name }}
