# Builds the archive, the Debian package and the image from a tag, for x86-64 and ARM, and runs the server in each.
# It keeps them as artifacts of the run, and publishes nothing.
name: Packages

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4

      # The packages need the builder's glibc or a later one, so they are built on Debian 12 and not on the runner.
      - name: Build the packages
        run: |
          docker run --rm --user "$(id -u):$(id -g)" --volume "$PWD:/source" --workdir /source \
              rust:1-bookworm config/package/build

      - name: Build the image
        run: |
          docker build --tag dynamis --file config/Dockerfile --build-arg "DYNAMIS_COMMIT=${GITHUB_SHA::7}" .
          docker save dynamis | gzip >"target/dist/dynamis-image-$(uname -m).tar.gz"

      - name: Run the server in each
        env:
          DYNAMIS_PASSWORD: trial
        run: |
          # check PORT: waits for the node, and reads a key back from it.
          check() {
              local call=(dynamis-server call --to "redis://127.0.0.1:$1")
              timeout 60 bash -c 'until "$@" SET greeting hello; do sleep 1; done' - "${call[@]}"
              "${call[@]}" GET greeting | grep hello
              "${call[@]}" INFO server | grep "dynamis_version:${GITHUB_REF_NAME#v}"
          }
          sudo apt-get install --yes ./target/dist/*.deb
          dynamis-server --port 7001 --dir "$RUNNER_TEMP/package" --requirepass "$DYNAMIS_PASSWORD" &
          check 7001
          tar --extract --file target/dist/dynamis-server-*.tar.gz --strip-components 1 --directory "$RUNNER_TEMP"
          "$RUNNER_TEMP/dynamis-server" --port 7002 --dir "$RUNNER_TEMP/archive" --requirepass "$DYNAMIS_PASSWORD" &
          check 7002
          docker run --detach --publish 127.0.0.1:7003:6379 dynamis --requirepass "$DYNAMIS_PASSWORD"
          check 7003

      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/dist
