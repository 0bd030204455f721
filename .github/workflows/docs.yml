# This workflow passes actionlint, but has not run on a hosted runner yet.
name: Documentation
on:
  pull_request:
  push:
    branches: [main]
permissions:
  contents: read
jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python3.15 -m venv .venv && .venv/bin/pip install -e '.[docs]'
      - run: .ci/docs build/site
      - uses: actions/upload-pages-artifact@v4
        with:
          path: build/site
  publish: # in the repository's settings, the source of Pages must be GitHub Actions
    if: github.event_name == 'push'
    needs: build
    runs-on: ubuntu-24.04
    concurrency: pages
    environment: github-pages
    permissions:
      id-token: write
      pages: write
    steps:
      - uses: actions/deploy-pages@v4
