name: hollow card # the NVIDIA path under torch's CUDA build; see tests/TESTING.md
on:
  push:
    branches: [main]
    paths: [sharding/**, tests/sharding/gpu/**, pyproject.toml, .github/workflows/hollow-card.yml]
  pull_request:
    paths: [sharding/**, tests/sharding/gpu/**, pyproject.toml, .github/workflows/hollow-card.yml]
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # The runner's disk may be too small for two environments beside these unused tools.
      - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: scripts/test --long tests/sharding/gpu/test_hollow_card.py
        env:
          TESSERA_HAS_TOOLS: "1"
          PIP_NO_CACHE_DIR: "1"
