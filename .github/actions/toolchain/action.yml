name: Install the toolchain
description: Adds GCC, CMake, Node.js and micromamba to the PATH of a job in a Debian container.

runs:
  using: composite
  steps:
    - shell: sh
      run: |
        apt-get update
        apt-get install -y --no-install-recommends ca-certificates
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - shell: sh
      run: |
        deploy/toolchain install /opt/toolchain
        echo /opt/toolchain/bin >>"$GITHUB_PATH"
