# Publishes a release when a version tag is pushed. See "Making a release" in CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag matches the version
        run: deploy/release check "$GITHUB_REF_NAME"

  test:
    needs: check
    uses: ./.github/workflows/ci.yml

  long:
    needs: check
    uses: ./.github/workflows/long.yml

  package:
    needs: check
    strategy:
      matrix:
        architecture: [amd64, arm64]
        debian: [12, 13]
    runs-on: ${{ matrix.architecture == 'arm64' && 'ubuntu-24.04-arm' || 'ubuntu-24.04' }}
    timeout-minutes: 30
    container: debian:${{ matrix.debian }}
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/toolchain
      - name: Build the Debian package
        run: |
          deploy/install-deps package
          deploy/release package build/dist
      - name: Check that the package can be installed
        run: |
          apt-get install -y ./build/dist/norikv_*.deb
          test "$(norikv-server --version)" = "norikv-server ${GITHUB_REF_NAME#v}"
      - name: Write the SBOM
        run: deploy/release sbom build/dist
      - uses: actions/upload-artifact@v4
        with:
          name: dist-debian${{ matrix.debian }}-${{ matrix.architecture }}
          path: build/dist
          if-no-files-found: error

  images:
    needs: check
    strategy:
      matrix:
        architecture: [amd64, arm64]
    runs-on: ${{ matrix.architecture == 'arm64' && 'ubuntu-24.04-arm' || 'ubuntu-24.04' }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - name: Build the images
        run: deploy/release images build/dist
      - name: Check that the images start
        run: deploy/release smoke-test
      - uses: actions/upload-artifact@v4
        with:
          name: dist-images-${{ matrix.architecture }}
          path: build/dist
          if-no-files-found: error

  clients:
    needs: check
    runs-on: ubuntu-latest
    timeout-minutes: 15
    container: debian:13
    steps:
      - uses: actions/checkout@v4
      # Node.js needs libatomic1.
      - name: Install the packaging tools
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates libatomic1 python3-pip \
            python3-setuptools python3-wheel
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - name: Build the packages of the client libraries
        run: deploy/release clients build/dist
      - uses: actions/upload-artifact@v4
        with:
          name: dist-clients
          path: build/dist
          if-no-files-found: error

  publish:
    needs: [test, long, package, images, clients]
    runs-on: ubuntu-latest
    timeout-minutes: 60
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          merge-multiple: true
          path: build/dist
      - name: Choose the location of the images
        # Image names must be lowercase.
        run: echo "IMAGE_PREFIX=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" >>"$GITHUB_ENV"
      # The runner image includes Docker, Helm and the GitHub CLI.
      - name: Build the chart, the checksums and the notes
        run: |
          deploy/release chart build/dist
          deploy/release checksums build/dist
          deploy/release notes build/notes.md
      - name: Push the images
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          echo "$GH_TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          deploy/release push build/dist "$IMAGE_PREFIX"
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: >
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "NoriKV ${GITHUB_REF_NAME#v}"
          --notes-file build/notes.md build/dist/*
