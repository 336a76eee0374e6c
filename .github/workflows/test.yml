name: test
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *" # every night, with thousands of seeds
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true
jobs:
  parts:
    runs-on: ubuntu-latest
    outputs:
      all: ${{ steps.list.outputs.all }}
    steps:
      - id: list
        run: |
          jq -nr '["--quick"] + [range(1; 25) | "--slice \(.)/24"] | "all=\(tojson)"' >> "$GITHUB_OUTPUT"
  test:
    needs: parts
    runs-on: ubuntu-latest
    timeout-minutes: ${{ github.event_name == 'schedule' && 360 || 90 }}
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(github.event_name == 'schedule' && '["--long"]' || needs.parts.outputs.all) }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # a test trains with the last release
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: pyproject.toml
      - uses: mamba-org/setup-micromamba@v2
      # The clubs of the tests have network namespaces, which need root.
      - run: sudo --preserve-env env "PATH=$PATH" TESSERA_HAS_TOOLS=1 .ci/run ${{ matrix.part }}
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install ".[nf4]"
      - run: tessera doctor --device local.device=cpu
      - run: tessera simulate train.steps=5 telemetry.wandb=disabled
  torch:
    # Users get the torch that fits their driver: the oldest allowed, the last one for CUDA 12.8, or the newest.
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        torch: ["torch==2.10.*", "torch==2.11.*", "torch"]
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install uv && uv pip install --system --torch-backend cpu "${{ matrix.torch }}" ".[nf4]"
      - run: tessera doctor --device
      - run: tessera simulate train.steps=5 telemetry.wandb=disabled
