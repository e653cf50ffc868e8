# A secured mesh with an agent on each labelled machine, on IPv4 or IPv6.
#
# EACH OF THESE MACHINES NEEDS DOCKER: actions run on its Docker engine, through the socket. containerd or CRI-O alone
# is not enough. The data folder is also on the machine.
#
#   kubectl label node A embermesh=first      # exactly one machine: it makes the mesh
#   kubectl label node B C embermesh=node
#   kubectl apply -f embermesh.yaml
#   kubectl -n embermesh exec daemonset/first -- /embermesh key create guest --rights administer
#   kubectl -n embermesh exec daemonset/first -- /embermesh token create --uses 2 --quiet |
#     kubectl -n embermesh create secret generic invite --from-file=token=/dev/stdin
#
# To replace the open mesh of an older manifest, first run `kubectl -n embermesh delete daemonset embermesh`: its pods
# hold the data folders. Once all nodes have joined, run `/embermesh trust seal` in the first pod.
#
# `blackbox` actions listen on a bridge of the machine's Docker engine. If the pod network can't reach that bridge,
# their starts fail with `did not accept connections`: set `hostNetwork: true`. Embermesh's own runtimes need no bridge.
apiVersion: v1
kind: Namespace
# The stricter Pod Security levels refuse hostPath volumes.
metadata: { name: embermesh, labels: { pod-security.kubernetes.io/enforce: privileged } }
---
# Agents discover each other through this service, which includes agents that are not ready.
apiVersion: v1
kind: Service
metadata: { name: mesh, namespace: embermesh }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: embermesh }
  ports:
    - { name: grpc, port: 7411, protocol: TCP }
    - { name: gossip, port: 7411, protocol: UDP }
---
# The agent that redeems tokens.
apiVersion: v1
kind: Service
metadata: { name: first, namespace: embermesh }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: embermesh, role: first }
  ports:
    - { name: grpc, port: 7411, protocol: TCP }
---
# For users: only agents that are ready (not draining) get calls.
apiVersion: v1
kind: Service
metadata: { name: api, namespace: embermesh }
spec:
  selector: { app: embermesh }
  ports:
    - { name: https, port: 3233 }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: this-namespace-only, namespace: embermesh }
spec:
  podSelector: {}
  policyTypes: [Ingress]
  ingress:
    - from: [{ podSelector: {} }]
    # The API demands TLS and a key.
    - ports: [{ port: 3233, protocol: TCP }]
---
apiVersion: v1
kind: List
items:
  - apiVersion: apps/v1
    kind: DaemonSet
    metadata: { name: first, namespace: embermesh }
    spec:
      selector: { matchLabels: { app: embermesh, role: first } }
      template:
        metadata: { labels: { app: embermesh, role: first } }
        spec:
          nodeSelector: { embermesh: first }
          <<: &pod
            # Keeps the cluster's DNS, which resolves the services, even with `hostNetwork: true`.
            dnsPolicy: ClusterFirstWithHostNet
            automountServiceAccountToken: false
            # Must exceed the agent's wait for runs to end (protocol.drain_deadline).
            terminationGracePeriodSeconds: 90
            volumes:
              # The path must be the same in the pod and on the machine, because Docker mounts folders from it.
              - { name: data, hostPath: { path: /var/lib/embermesh, type: DirectoryOrCreate } }
              # Holds the locks of the machine's agents. Commands also find the agents here.
              - { name: locks, hostPath: { path: /run/embermesh, type: DirectoryOrCreate } }
              - { name: engine, hostPath: { path: /var/run/docker.sock, type: Socket } }
              - { name: invite, secret: { secretName: invite, optional: true } }
          containers:
            # The agent finds the pod's address by itself, in either family.
            - args: [init, --foreground]
              <<: &agent
                name: agent
                image: embermesh:latest
                imagePullPolicy: IfNotPresent
                env:
                  # Remove this where machines' names have dots or over 32 characters. A node then keeps the name of
                  # its first pod.
                  - { name: EMBERMESH_NODE_ID, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
                  - { name: EMBERMESH_NODE_CLUSTER, value: kubernetes }
                  - { name: EMBERMESH_JOIN, value: mesh.embermesh.svc.cluster.local }
                  - { name: EMBERMESH_ENGINE_KIND, value: docker }
                  - { name: EMBERMESH_ENGINE_MEMORY, value: 4GiB }
                ports:
                  - { name: mesh, containerPort: 7411 }
                  - { name: api, containerPort: 3233 }
                # Up to an hour: a node may wait for its token, or check its whole store.
                startupProbe:
                  { httpGet: &live { path: /livez, port: api, scheme: HTTPS }, periodSeconds: 2, failureThreshold: 1800 }
                livenessProbe: { httpGet: *live, periodSeconds: 10, failureThreshold: 6 }
                readinessProbe: { httpGet: { path: /readyz, port: api, scheme: HTTPS }, periodSeconds: 2 }
                resources: { requests: { cpu: 100m, memory: 128Mi } }
                volumeMounts:
                  - { name: data, mountPath: /var/lib/embermesh }
                  - { name: locks, mountPath: /run/embermesh }
                  - { name: engine, mountPath: /var/run/docker.sock }
                  - { name: invite, mountPath: /invite, readOnly: true }
  - apiVersion: apps/v1
    kind: DaemonSet
    metadata: { name: members, namespace: embermesh }
    spec:
      selector: { matchLabels: { app: embermesh, role: member } }
      template:
        metadata: { labels: { app: embermesh, role: member } }
        spec:
          nodeSelector: { embermesh: node }
          <<: *pod
          containers:
            - args: [join, first.embermesh.svc.cluster.local, --foreground, --token-file=/invite/token, --wait=1h]
              <<: *agent
