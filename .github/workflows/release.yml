# A tag makes a signed draft release. Publishing the draft pushes its image and chart, if the
# repository has the variable REGISTRY. See docs/internals/releases.md.
name: Release

on:
  push:
    tags: ["v*"]
  release:
    types: [published]

permissions:
  contents: read

env:
  REGISTRY: ${{ vars.REGISTRY }}
  GH_REPO: ${{ github.repository }}

jobs:
  # Without a usable key, the release fails now instead of after hours of compiling.
  key:
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: sudo apt-get update && sudo apt-get install -y apt-utils gpg gpg-agent gpgv
      - run: scripts/sign-release.sh --check
        env:
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
          SIGNING_PASSPHRASE: ${{ secrets.SIGNING_PASSPHRASE }}

  build:
    needs: key
    strategy:
      fail-fast: false
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    container:
      image: rust:1.95-bookworm
      # mmdebstrap mounts file systems.
      options: --privileged --init
      volumes:
        - /mnt:/var/tmp
    env:
      CARGO_TARGET_DIR: /var/tmp/target
      DEBFULLNAME: ${{ vars.MAINTAINER_NAME }}
      DEBEMAIL: ${{ vars.MAINTAINER_EMAIL }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: The tag names the version
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: git config --global --add safe.directory "$PWD"
      - run: make release
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.architecture }}
          path: /var/tmp/target/dist
          if-no-files-found: error

  # A job of its own, so that no dependency's build script runs beside the signing key or a token
  # that can write.
  draft:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # Both builds make the files that have no architecture, such as the chart. The second download
      # overwrites them, so the release has those of amd64.
      - uses: actions/download-artifact@v4
        with:
          name: dist-arm64
          path: dist
      - uses: actions/download-artifact@v4
        with:
          name: dist-amd64
          path: dist
      - run: sudo apt-get update && sudo apt-get install -y apt-utils gpg gpg-agent gpgv
      - run: scripts/sign-release.sh dist
        env:
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
          SIGNING_PASSPHRASE: ${{ secrets.SIGNING_PASSPHRASE }}
      - run: >-
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md."
          dist/*
        env:
          GH_TOKEN: ${{ github.token }}

  push:
    if: github.event_name == 'release' && vars.REGISTRY != ''
    runs-on: ubuntu-24.04
    steps:
      - run: gh release download "$GITHUB_REF_NAME" && sha256sum --check SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
      - run: |
          version=${GITHUB_REF_NAME#v}
          buildah login --username "$LOGIN" --password-stdin "${REGISTRY%%/*}" <<<"$TOKEN"
          helm registry login --username "$LOGIN" --password-stdin "${REGISTRY%%/*}" <<<"$TOKEN"
          buildah manifest create images
          for image in "ogee-$version"-image-*.tar; do
            buildah manifest add images "oci-archive:$image"
          done
          buildah manifest push --all images "docker://$REGISTRY/ogee:$version"
          helm push "ogee-$version.tgz" "oci://$REGISTRY/charts"
        env:
          LOGIN: ${{ vars.REGISTRY_USER }}
          TOKEN: ${{ secrets.REGISTRY_TOKEN }}
