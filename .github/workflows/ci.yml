name: CI

on:
  push:
    branches: [main]
  pull_request:
  # The release workflow runs these tests before it publishes anything.
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        debian: [12, 13]
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container:
      image: debian:${{ matrix.debian }}
      # The system tests create network namespaces and mount file systems.
      options: --privileged --init
    steps:
      # Without Git, the checkout action downloads an archive instead of cloning the repository.
      - name: Install Git
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git
      # The linters compare the files with those of an earlier release.
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/toolchain
      # Debian provides neither program, and the tests that need them are skipped without them.
      # Only these two are linked, so that the environment does not shadow Debian's programs.
      - name: Install Helm and actionlint
        run: |
          micromamba create -y -p /opt/tools -c conda-forge kubernetes-helm=4.2.0 actionlint=1.7.12
          ln -s /opt/tools/bin/helm /opt/tools/bin/actionlint /usr/local/bin/
      - name: Build and test
        run: |
          helm version
          actionlint -version
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          .ci/run
      # .ci/run omits some tests from its sanitizer run to save time.
      - name: Run all tests under the sanitizers
        if: github.ref_type == 'tag'
        run: tests/run asan
