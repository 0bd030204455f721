# Build the sample from upstream's releases, boot it, and print the digests that components.yaml lacks.
# This workflow passes actionlint, but has not run yet.
name: Upstream releases
on:
  workflow_dispatch:
  schedule:
    - cron: "17 4 * * 1"
permissions:
  contents: read
jobs:
  sample:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet
      - name: Install
        run: |
          sudo apt-get update
          sudo apt-get install -y python-apt-common systemd-container iproute2 nftables libarchive-tools
          python3.15 -m venv .venv
          .venv/bin/pip install -e .
      - name: Build the sample
        run: .venv/bin/doit source=release
      - name: Boot it, and wait until all nodes are Ready
        run: sudo .venv/bin/doit lab
      - name: Print the missing digests
        if: ${{ !cancelled() }}
        run: .venv/bin/python -m tests.tools.missing_digests
