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
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: |
            pyproject.toml
            scripts/constraints.txt
      - run: scripts/test ${{ github.event_name == 'schedule' && '--long' || '' }}
      - run: scripts/test --rest
        if: github.event_name != 'schedule'
