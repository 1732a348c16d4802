# Turns a version tag into a release of the repository that runs it. The logic is in deploy/package/release.go.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}

jobs:
  release:
    runs-on: ubuntu-24.04 # includes docker, helm and gh
    timeout-minutes: 60
    permissions:
      contents: write # the release
      packages: write # the image and the chart
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          check-latest: true
          cache: false # a release must not depend on what other workflows have stored
      - run: env -u CI make test
      - name: Create a builder for multi-architecture images
        run: docker buildx create --use
      - name: Build and publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          go run ./deploy/package -tag "$GITHUB_REF_NAME" -repository "$GITHUB_REPOSITORY" -publish
