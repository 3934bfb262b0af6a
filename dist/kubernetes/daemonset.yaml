# One agent on each node, in the node's own network. Other programs of the node can read from it at 127.0.0.1.
# To control it, use `kubectl exec`, add a container that mounts the volume `socket`, or set a token in FYRD_RPC_AUTH.
#
#     kubectl create secret generic fyrd --from-literal=key="$(fyrd keygen)"
#     kubectl apply -f daemonset.yaml
#
# The host network needs the Pod Security level `privileged` in the namespace, although the agent has no capabilities:
#
#     kubectl label namespace NAMESPACE pod-security.kubernetes.io/enforce=privileged
#
# A new pod has no snapshot, so it starts with the key in the secret. After each key rotation, put the current key there
# (`fyrd keys export`), and replace the pods: kubectl rollout restart daemonset fyrd
#
# Build the image, and load it onto the nodes, or push it to your registry and change `image` below:
#
#     docker build -f dist/Containerfile -t fyrd:0.3.0 .
apiVersion: v1
kind: Service
metadata:
  name: fyrd
spec:
  clusterIP: None
  # Agents find each other by this name before they are ready.
  publishNotReadyAddresses: true
  selector:
    app: fyrd
  ports:
    - name: gossip
      port: 7946
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: fyrd
spec:
  selector:
    matchLabels:
      app: fyrd
  template:
    metadata:
      labels:
        app: fyrd
    spec:
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # A leave takes some seconds.
      terminationGracePeriodSeconds: 30
      tolerations:
        - operator: Exists
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
      containers:
        - name: fyrd
          image: fyrd:0.3.0
          env:
            - name: FYRD_NODE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: FYRD_ADVERTISE
              valueFrom:
                fieldRef:
                  fieldPath: status.hostIP
            - name: FYRD_ENCRYPT_KEY
              valueFrom:
                secretKeyRef:
                  name: fyrd
                  key: key
            - name: FYRD_RETRY_JOIN
              value: fyrd
            - name: FYRD_RETRY_INTERVAL
              value: 5s
            - name: FYRD_HTTP_ADDR
              value: 127.0.0.1:7380
            # Without it, every process in the node's network that runs as user 0 or 999 could read the key.
            - name: FYRD_RPC_SOCKET
              value: /run/fyrd/rpc.sock
          ports:
            - name: gossip
              containerPort: 7946
            - name: gossip-udp
              containerPort: 7946
              protocol: UDP
          # A pod that uses more than it requests is evicted first. Add what your handlers need (docs/tuning.md#sizing).
          # A full handler queue takes up to 150 MB, and again at the next start. Set handler_timeout, and keep any
          # memory limit above that (docs/handlers.md#dropped-runs).
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
              ephemeral-storage: 100Mi
          livenessProbe:
            httpGet:
              host: 127.0.0.1
              port: 7380
              path: /healthz
            initialDelaySeconds: 15
          readinessProbe:
            httpGet:
              host: 127.0.0.1
              port: 7380
              path: /readyz
            periodSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: state
              mountPath: /var/lib/fyrd
            - name: tmp
              mountPath: /tmp
            - name: socket
              mountPath: /run/fyrd
      volumes:
        - name: socket
          emptyDir: {}
        # For the temporary files of handlers, because the root file system is read-only.
        - name: tmp
          emptyDir: {}
        # It outlives restarts of the container. A new pod joins by name.
        - name: state
          emptyDir: {}
