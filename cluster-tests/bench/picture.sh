#!/usr/bin/env bash
# Makes the README's picture with Chromium: cluster-tests/bench/picture.sh target/release/embermesh docs/page.png
set -euo pipefail
folder=$(mktemp -d)
exec 3< <(exec "$1" demo --ui)
demo=$!
trap 'kill $demo; wait $demo; rm -r "$folder"' EXIT
read -r -t 60 url <&3

# The charts fill in two minutes. Then a veto should be on display.
sleep 130
for _ in $(seq 100); do
    [[ $("$1" top --output json --api "${url%/ui/}") == *'"hold_ms"'* ]] && break
    sleep 0.2
done
timeout 60 chromium --headless --no-sandbox --no-proxy-server --host-resolver-rules='MAP * ~NOTFOUND, EXCLUDE 127.*' \
    --user-data-dir="$folder" --hide-scrollbars --window-size=1360,860 --virtual-time-budget=500 --screenshot="$2" "$url"
