#!/usr/bin/env bash
# Runs the pod of the DaemonSet `first` with podman instead of Kubernetes, on an isolated host whose Docker runs the
# actions. A second node outside the pod represents the rest of the mesh.
#   deploy/kubernetes/try.sh [BINARY]      (as root; default: target/release/embermesh)
# Needs Debian's packages `podman`, `catatonit` and `python3-yaml` as well.
here="$(cd "$(dirname "$0")" && pwd)"
. "$here/../own-host.sh"

binary="$(realpath "${1:-$here/../../target/release/embermesh}")"
own_host "$binary"
cp -r /etc/containers "$host/etc/"
mkdir -p "$host/etc/cni"
cp -r /etc/cni/net.d "$host/etc/cni/"
podman() { at podman --log-level error --storage-driver vfs --cgroup-manager cgroupfs --events-backend file "$@"; }

at systemctl start docker
# podman needs to create folders for missing cgroup controllers.
at mount -o remount,rw /sys/fs/cgroup
# Builds an image like deploy/build-image.sh, and adds the libraries of a dynamically linked binary.
libraries="$(ldd "$binary" 2>/dev/null | grep --only-matching '/[^ ]*' || true)"
# shellcheck disable=SC2086
tar --create --dereference --absolute-names --transform "s|^$binary\$|/embermesh|" "$binary" $libraries |
  podman import --quiet --change 'ENTRYPOINT ["/embermesh"]' - embermesh:latest >/dev/null
passed "$(podman --version) has the image"

# Fills in the machine's and the service's names, as Kubernetes would.
pod_at() {
  api="https://$1:3233" pod="${1##*.}"
  /usr/bin/python3 - "$here/embermesh.yaml" "$1" >"$host/root/pod.yaml" <<'PYTHON'
import sys, yaml
manifest, ip = sys.argv[1:]
template = next(d for d in yaml.safe_load_all(open(manifest)) if d["kind"] == "List")["items"][0]["spec"]["template"]
spec = template["spec"]
del spec["nodeSelector"]
spec["hostAliases"] = [{"ip": "10.88.0.1", "hostnames": ["mesh.embermesh.svc.cluster.local"]}]
spec["volumes"] = [volume for volume in spec["volumes"] if volume["name"] != "invite"]
for container in spec["containers"]:
    # This script runs the probes, because podman would need curl in the image.
    del container["startupProbe"], container["readinessProbe"], container["livenessProbe"]
    # podman would also bind these ports on the machine.
    del container["ports"]
    container["env"] = [{"name": it["name"], "value": it.get("value", "machine-1")} for it in container["env"]]
    container["volumeMounts"] = [mount for mount in container["volumeMounts"] if mount["name"] != "invite"]
metadata = {**template["metadata"], "name": "embermesh-" + ip.split(".")[-1]}
yaml.safe_dump({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}, sys.stdout)
PYTHON
  podman play kube --network podman --ip "$1" /root/pod.yaml >/dev/null || failed 'podman does not play it'
}
embermesh() { podman exec "embermesh-$pod-agent" /embermesh "$@"; }

pod_at 10.88.0.7
soon 20 'the pod is ready' ready
says_yes livez || failed 'it does not say that it lives'
at embermesh join 10.88.0.7 "$(embermesh token create --quiet)" --node-id peer --data-dir /var/lib/peer \
  --memory 128MiB >/dev/null || failed 'join'
soon 20 'a second node joins' mesh_of_two
create_hello
first="$(born)"
[ -n "$first" ] || failed 'no answer from an action'
expect "an action runs on the machine's Docker" "$(at docker ps --quiet | wc -l)" 1

podman pod stop --time 90 embermesh-7 >/dev/null || failed 'it does not stop'
expect 'a stop is clean' "$(podman inspect --format '{{.State.ExitCode}}' embermesh-7-agent)" 0
pod_at 10.88.0.8
soon 20 'its successor is ready, at another address' ready
soon 20 'is in the mesh' mesh_of_two
expect 'and has the warm container' "$(born)" "$first"
