# Builds the site of the manual. To publish it, choose "GitHub Actions" as the source of the repository's Pages. Then
# start this workflow by hand, or set the repository's variable PUBLISH_DOCS to true, which publishes each push to main.
name: docs
on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    permissions:
      contents: read
      pages: read
    outputs:
      publishes: ${{ steps.pages.outcome == 'success' }}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - id: pages
        if: github.event_name == 'workflow_dispatch' || (github.event_name == 'push' && vars.PUBLISH_DOCS == 'true')
        uses: actions/configure-pages@v6
      - run: scripts/docs
        env:
          TESSERA_SITE_URL: ${{ steps.pages.outputs.base_url }}
          TESSERA_SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.sha }}
          UV_TORCH_BACKEND: cpu
      - uses: actions/upload-pages-artifact@v5
        with:
          path: build/site
  publish:
    needs: build
    if: needs.build.outputs.publishes == 'true'
    runs-on: ubuntu-latest
    timeout-minutes: 15
    permissions:
      id-token: write
      pages: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v5
