# Builds the files of a release for each platform, and keeps them as artifacts of the run. Publishes nothing.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install the tools
        if: runner.os == 'Linux'
        run: sudo apt-get update && sudo apt-get install --yes umoci debootstrap
      - name: Install Rust
        run: rustup default 1.100
      - name: Build
        run: deploy/release
      - name: Install each file in a minimal Debian
        if: runner.os == 'Linux'
        run: sudo tests/release/install
      - uses: actions/upload-artifact@v5
        with:
          name: ${{ matrix.runner }}
          path: target/release-files
          if-no-files-found: error
