# The stages of .ci/run in parallel, and all slow cases each night.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  stage:
    strategy:
      fail-fast: false
      matrix:
        stage: [proto, pythons, checks, installs, core, parts, frameworks, system, lives]
    uses: ./.github/workflows/stage.yml
    with:
      stage: ${{ matrix.stage }}

  slow:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        part: [rescue, releases, node, inprocess, api, daemon, project, chaos, lives, packages, pythons]
    uses: ./.github/workflows/stage.yml
    with:
      stage: slow
      part: ${{ matrix.part }}
