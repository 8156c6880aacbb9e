#!/usr/bin/env bash
# Builds and runs a benchmark that starts its nodes through the test harness, for benches/faults/run and benches/tail/run.
#
#   benches/measure.sh NAME [--binary PATH] [OPTION...]
set -euo pipefail
name=$1 profile=bench config=() options=()
shift
while (($#)); do
    case $1 in
        --binary=*) set -- --binary "${1#*=}" "${@:2}" ;;
        --binary)
            [[ -f ${2:-} && -x $2 ]] || { echo "--binary needs the path of a dynamis-server" >&2; exit 2; }
            COMPAT_BINARY=$(realpath "$2")
            export COMPAT_BINARY
            # Cargo builds this checkout's server with every benchmark, so use the profile that takes least time.
            # The load generator itself has to be fast.
            profile=checked config=(--config profile.checked.package.dynamis-server.opt-level=2)
            shift 2
            ;;
        *) options+=("$1"); shift ;;
    esac
done
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# A directory of its own keeps the build from replacing the binary that is to be measured.
[[ $profile == bench ]] || export CARGO_TARGET_DIR=target/benchmarks
exec cargo bench --quiet --profile "$profile" "${config[@]}" --bench "$name" -- --measure "${options[@]}"
