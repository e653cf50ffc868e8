# An agent on each machine that has the label `embermesh=node`, joined by DNS. Actions run on the machine's Docker
# engine, through its socket; containers' socket folders are in the data folder, which is the host's.
#
#   kubectl label node NAME embermesh=node && kubectl apply -f embermesh.yaml
#
# Images that actions name (kind `blackbox`) serve on a bridge of the machine's Docker engine, which not every pod
# network reaches: where it doesn't, their starts fail with `did not accept connections`. Own runtimes don't need it.
# With `hostNetwork: true` they work everywhere; the network policy then no longer protects the agents, a firewall has
# to.
#
# Nobody authenticates yet: the network policy lets only this namespace reach the agents. Keep it that way.
apiVersion: v1
kind: Namespace
metadata: { name: embermesh }
---
# All agents under one name, ready or not: that is how they find each other.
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
# For users: only agents that are ready (not draining) get calls.
apiVersion: v1
kind: Service
metadata: { name: api, namespace: embermesh }
spec:
  selector: { app: embermesh }
  ports:
    - { name: http, port: 3233 }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: this-namespace-only, namespace: embermesh }
spec:
  podSelector: {}
  policyTypes: [Ingress]
  ingress:
    - from: [{ podSelector: {} }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: embermesh, namespace: embermesh }
spec:
  selector: { matchLabels: { app: embermesh } }
  updateStrategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 1 } }
  template:
    metadata: { labels: { app: embermesh } }
    spec:
      nodeSelector: { embermesh: node }
      # With `hostNetwork: true`, too, the service's name is known to the cluster's DNS alone.
      dnsPolicy: ClusterFirstWithHostNet
      # Longer than the agent waits for runs to end (protocol.drain_deadline).
      terminationGracePeriodSeconds: 90
      containers:
        - name: agent
          image: embermesh:latest
          imagePullPolicy: IfNotPresent
          args:
            - agent
            - --node-id=$(NODE)
            - --cluster=kubernetes
            - --data-dir=/var/lib/embermesh
            - --engine=docker
            - --mesh=$(POD_IP):7411
            - --api=$(POD_IP):3233
            - --join=mesh.embermesh.svc.cluster.local:7411
            - --memory=4GiB
            - --insecure
          env:
            # A node id has at most 32 of a-z, 0-9 and `-`: where machines' names are longer or have dots, the
            # agent says so and exits 2; give ids by other means there.
            - { name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
          ports:
            - { name: mesh, containerPort: 7411 }
            - { name: api, containerPort: 3233 }
          # Up to an hour: the first start after a crash of an older version walks its whole store.
          startupProbe: { httpGet: { path: /livez, port: 3233 }, periodSeconds: 2, failureThreshold: 1800 }
          readinessProbe: { httpGet: { path: /readyz, port: 3233 }, periodSeconds: 2 }
          livenessProbe: { httpGet: { path: /livez, port: 3233 }, periodSeconds: 10, failureThreshold: 6 }
          resources: { requests: { cpu: 100m, memory: 128Mi } }
          volumeMounts:
            - { name: data, mountPath: /var/lib/embermesh }
            - { name: locks, mountPath: /run/embermesh }
            - { name: engine, mountPath: /var/run/docker.sock }
      volumes:
        # The same path inside and outside: the engine mounts from there.
        - { name: data, hostPath: { path: /var/lib/embermesh, type: DirectoryOrCreate } }
        # Where agents of one machine lock each other out, of this cluster and of others.
        - { name: locks, hostPath: { path: /run/embermesh, type: DirectoryOrCreate } }
        - { name: engine, hostPath: { path: /var/run/docker.sock, type: Socket } }
