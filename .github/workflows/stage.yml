# One stage of .ci/run. It needs Debian's packages, and root with namespaces and mounts.
name: Stage

on:
  workflow_call:
    inputs:
      stage:
        type: string
        required: true
      part:
        description: PART of `make test-slow`
        type: string
        default: ""

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.stage == 'slow' && 360 || 60 }}
    container:
      image: python:3.11-bookworm
      options: --privileged --init --shm-size=4g
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests run earlier releases
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - if: contains(fromJSON('["pythons", "system", "slow"]'), inputs.stage)
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run "$STAGE"
        env:
          STAGE: ${{ inputs.stage }}
          PART: ${{ inputs.part }}
