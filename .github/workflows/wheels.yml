# Builds and checks one wheel for each platform. pyproject.toml has cibuildwheel's settings.
name: wheels

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheel:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, windows-2025]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      # Neither Visual Studio nor the runner's own clang and GCC can build the kernels.
      - name: Install clang for MinGW-w64
        if: runner.os == 'Windows'
        shell: bash
        env:
          GH_TOKEN: ${{ github.token }}
          BUILD: llvm-mingw-20250709-ucrt-x86_64
        run: |
          cd "$RUNNER_TEMP"
          gh release download 20250709 --repo mstorsjo/llvm-mingw --pattern "$BUILD.zip"
          7z x "$BUILD.zip"
          cygpath --windows "$PWD/$BUILD/bin" >> "$GITHUB_PATH"
      - run: python -m pip install "cibuildwheel>=4.4,<5"
      - run: python -m cibuildwheel --output-dir dist
      - uses: actions/upload-artifact@v5
        with:
          name: wheel-${{ matrix.runner }}
          path: dist/*.whl
          if-no-files-found: error
