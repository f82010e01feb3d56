# Runs the checks that take too long for every push. See "Scheduled checks" in tests/README.md.
name: Scheduled checks

on:
  schedule:
    - cron: "23 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  analysis:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container: debian:13
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/toolchain
      - run: tests/run analysis

  coverage:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        arguments: [coverage quick, coverage all]
    container:
      image: debian:13
      # The system tests create network namespaces and mount file systems.
      options: --privileged --init
    steps:
      # Without Git, the checkout action downloads an archive instead of cloning the repository.
      - name: Install Git
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
      - uses: ./.github/actions/toolchain
      - run: tests/run ${{ matrix.arguments }}
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arguments }}
          path: build/coverage/report
          if-no-files-found: error

  sanitizers:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        build: [asan, tsan]
    container:
      image: debian:13
      # ThreadSanitizer may need to disable address randomization, which Docker denies by default.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/toolchain
      - run: tests/run ${{ matrix.build }}

  fuzz:
    runs-on: ubuntu-latest
    container:
      image: debian:13
      # LeakSanitizer uses ptrace.
      options: --cap-add SYS_PTRACE --init
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/toolchain
      # Each target runs for ten minutes. The timeout leaves time to upload the findings before
      # GitHub cancels the job after six hours.
      - run: tests/run long fuzz
        timeout-minutes: 345
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: fuzz-findings
          path: |
            build/fuzz/tests/fuzz/*-crash-*
            build/fuzz/tests/fuzz/*-leak-*
            build/fuzz/tests/fuzz/*-oom-*
            build/fuzz/tests/fuzz/*-timeout-*

  long:
    uses: ./.github/workflows/long.yml

  list-simulations:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: |
          names=$(tests/run long --list | grep -o '^sim-[^ ]*' | jq -Rnc '[inputs]')
          echo "names=$names" >>"$GITHUB_OUTPUT"

  simulation:
    needs: list-simulations
    runs-on: ubuntu-latest
    strategy:
      fail-fast: false
      matrix:
        name: ${{ fromJSON(needs.list-simulations.outputs.names) }}
    container: debian:13
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/toolchain
      # Each run uses the next 100,000 seeds, which is the size of the largest batch. The seeds stay
      # below 1,000,000,000, because all seeds from that number upward simulate a slow network.
      - name: Choose new seeds
        run: echo "NK_FIRST_SEED=$((100001 + GITHUB_RUN_NUMBER % 9000 * 100000))" >>"$GITHUB_ENV"
      - run: tests/run long ${{ matrix.name }}
