# Agents in the network of the pods, with stable names and snapshots that outlive a pod. Put your own program beside the
# agent, as another container of the pod: it reaches the agent at 127.0.0.1, with full access if it runs as the pod's user.
#
#     kubectl create secret generic fyrd --from-literal=key="$(fyrd keygen)" --from-literal=http-token="$(fyrd keygen)"
#     kubectl apply -f statefulset.yaml
#
# After a key rotation, each volume keeps the new key for as long as the secret stays the same. Before you add replicas,
# put the current key into the secret (`fyrd keys export`), and run: kubectl rollout restart statefulset fyrd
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
kind: StatefulSet
metadata:
  name: fyrd
spec:
  serviceName: fyrd
  replicas: 3
  # No pod waits for the one before it.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: fyrd
  template:
    metadata:
      labels:
        app: fyrd
    spec:
      # A leave takes some seconds.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: fyrd
          image: fyrd:0.3.0
          env:
            - name: FYRD_ADVERTISE
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: FYRD_NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: FYRD_ENCRYPT_KEY
              valueFrom:
                secretKeyRef:
                  name: fyrd
                  key: key
            - name: FYRD_RETRY_JOIN
              value: fyrd
            - name: FYRD_RETRY_INTERVAL
              value: 5s
            # The probes come from outside of the pod. They need no token, all else does.
            - name: FYRD_HTTP_ADDR
              value: 0.0.0.0:7380
            - name: FYRD_HTTP_TOKEN_FILE
              value: /run/secrets/fyrd/http-token
          ports:
            - name: gossip
              containerPort: 7946
            - name: gossip-udp
              containerPort: 7946
              protocol: UDP
            - name: http
              containerPort: 7380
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
              port: 7380
              path: /healthz
            initialDelaySeconds: 15
          readinessProbe:
            httpGet:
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
            # For the temporary files of handlers, because the root file system is read-only. Handlers must delete them:
            # they outlive the pod, and share the snapshot's space. An emptyDir would make `kubectl drain` refuse the pod.
            - name: state
              mountPath: /tmp
              subPath: tmp
            - name: secrets
              mountPath: /run/secrets/fyrd
              readOnly: true
      volumes:
        - name: secrets
          secret:
            secretName: fyrd
            # For the group of the pod.
            defaultMode: 0440
            items:
              - key: http-token
                path: http-token
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 100Mi
