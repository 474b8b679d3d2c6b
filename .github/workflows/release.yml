# Builds the packages of a tag such as v0.3.0 and attaches them to a draft release. A manual run only builds them.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  package:
    strategy:
      matrix:
        include:
          - architecture: amd64
            runner: ubuntu-24.04
          - architecture: arm64
            runner: ubuntu-24.04-arm
    runs-on: ${{ matrix.runner }}
    # A binary runs only with the libraries that it was linked against or later ones, so it is built on Debian 12.
    container: rust:1.100-bookworm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # The builds of actions/setup-python are for the runner's Ubuntu, not for this container's older C library.
      - uses: astral-sh/setup-uv@v7
      - name: Install the Python of .python-version
        run: uv venv "$RUNNER_TEMP/python" && echo "$RUNNER_TEMP/python/bin" >>"$GITHUB_PATH"
      - run: make package ARCHITECTURES=${{ matrix.architecture }}
      - name: Check that the tag names this version
        if: github.ref_type == 'tag'
        run: test "$(target/release/xebec --version)" = "xebec ${GITHUB_REF_NAME#v}"
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.architecture }}
          path: target/package/xebec*
          if-no-files-found: error

  install:
    needs: package
    strategy:
      matrix:
        include:
          - image: ubuntu:22.04
            install: apt-get update && apt-get install -y --no-install-recommends ./*.deb
          - image: debian:13
            install: apt-get update && apt-get install -y --no-install-recommends ./*.deb
          - image: almalinux:9
            install: dnf install -y --setopt=install_weak_deps=False ./*.rpm
    runs-on: ubuntu-24.04
    container: ${{ matrix.image }}
    timeout-minutes: 10
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages-amd64
      - run: ${{ matrix.install }}
      - run: xebec --version

  publish:
    if: github.ref_type == 'tag'
    needs: install
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - run: sha256sum xebec* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Xebec ${GITHUB_REF_NAME#v}" xebec* SHA256SUMS
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
