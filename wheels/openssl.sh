#!/usr/bin/env bash
# Builds the static OpenSSL that the wheels of a release contain. Name PREFIX in PAXOS_OPENSSL to link it.
# Its symbols are hidden in the module _tls, whose openssl_version() tells what an installation has. Its license is Apache 2.0.
# Usage: wheels/openssl.sh PREFIX [ARCHIVE]   (without ARCHIVE, the source is downloaded)
set -euo pipefail
version=3.5.9  # the series with long-term support until April 2030
sha256=603f5602e2eef00d77fbd429d34dcd5822bb301757a1bc9cdb24c670f1eb859a
# These commands also exist on macOS and on Alpine.
prefix=$(mkdir -p "$1" && cd "$1" && pwd)
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
archive=${2:-$scratch/source.tar.gz}
[ $# -gt 1 ] || curl -fsSL -o "$archive" "https://github.com/openssl/openssl/releases/download/openssl-$version/openssl-$version.tar.gz"
found=$(perl -MDigest::SHA -e 'print Digest::SHA->new(256)->addfile($ARGV[0])->hexdigest' "$archive")
[ "$found" = "$sha256" ] || { echo "$archive has the SHA-256 $found, not $sha256" >&2; exit 1; }
tar -xzf "$archive" -C "$scratch" --strip-components 1
cd "$scratch"
./Configure --prefix="$prefix" --libdir=lib -fPIC -fstack-protector-strong -D_FORTIFY_SOURCE=2 \
    no-shared no-module no-dso no-engine no-atexit no-autoload-config no-legacy no-comp no-dtls no-quic no-apps no-docs no-tests
make --silent --jobs "$(getconf _NPROCESSORS_ONLN)" build_libs
make --silent install_dev
