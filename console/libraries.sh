#!/bin/bash
# Prints the console's JavaScript libraries as one file: Preact (MIT) and htm (Apache-2.0).
# For a build without a network, put their packages into OGEE_NPM_CACHE first.
set -euo pipefail
cache=${OGEE_NPM_CACHE:-$HOME/.cache/ogee-npm}
registry=${NPM_CONFIG_REGISTRY:-https://registry.npmjs.org}

library() { # NAME VERSION SHA256 FILE...
    local package=$cache/$1-$2.tgz file
    if [ ! -f "$package" ]; then
        mkdir -p "$cache"
        curl -fsSL --retry 3 -o "$package.$$" "${registry%/}/$1/-/$1-$2.tgz"
        mv "$package.$$" "$package"
    fi
    sha256sum --check --status <<<"$3  $package" || {
        echo "$package has a wrong checksum; delete it and build again" >&2
        exit 1
    }
    printf '/* %s %s\n%s\n*/\n' "$1" "$2" "$(tar -xzOf "$package" package/LICENSE)"
    for file in "${@:4}"; do tar -xzOf "$package" "package/$file" | grep -v '^//# source'; done
}

library preact 10.29.8 b18cb0a457f3d43c7bb30391a74ade7d13e03bc6e77915e061c70c0fe1123299 \
    dist/preact.umd.js hooks/dist/hooks.umd.js
library htm 3.1.1 2425b9bee11409177bcabc7f32e319926fc6690c1701c0b257c88bdff2d5ba90 dist/htm.umd.js
