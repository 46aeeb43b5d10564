# This workflow passes actionlint, but has not run on GitHub yet.
name: CI

on:
  push:
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: debian:12
      # The tests create namespaces and mounts, and need an init process to reap orphans.
      options: --privileged --init
    steps:
      # Without Git, the checkout would be an archive.
      - name: Install Git
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends ca-certificates git
          git config --system --add safe.directory "$GITHUB_WORKSPACE"

      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # The checks need the history, from which they also build the last release.
          persist-credentials: false

      # For GCC 16, CMake 4.4, Node.js 26 and the Lua language server, which Debian lacks.
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none

      - run: .ci/run

      - name: Save the logs
        if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs
          path: build/ci/
