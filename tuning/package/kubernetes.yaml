# A cluster with TLS and logins that meets the `restricted` pod security standard. Set `image`, then run:
#
#   openssl rand -hex 32 | kubectl create secret generic annulus --from-file=cluster-secret=/dev/stdin
#   kubectl apply -f tuning/package/kubernetes.yaml
#   kubectl scale statefulset annulus --replicas 3
#   kubectl exec annulus-0 -- annulus init
#   kubectl exec annulus-0 -- annulus status
#
# If you have applied a manifest that sets `replicas`, first run `kubectl apply set-last-applied -f` with this file.
# Otherwise `kubectl apply` removes that field, which scales the cluster down to one pod.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: annulus
---
# `annulus pre-stop` reads the number of replicas to distinguish a scale-down from a restart.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: annulus
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [annulus]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: annulus
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: annulus }
subjects:
  - { kind: ServiceAccount, name: annulus }
---
apiVersion: v1
kind: Service
metadata:
  name: annulus
  labels: { app.kubernetes.io/name: annulus }
spec:
  clusterIP: None
  # Nodes must reach each other before they are ready, and while they hand over their data.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: annulus }
  ports:
    - { name: client, port: 7301 }
    - { name: peer, port: 7302 }
    - { name: admin, port: 7303 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: annulus
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: annulus }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: annulus
spec:
  serviceName: annulus
  # `replicas` is not set, so that applying this file again keeps the size of the cluster.
  # `annulus init` creates the cluster only after the next two have confirmed that they have no data.
  podManagementPolicy: Parallel
  # A margin for the DNS caches of clients. A pod is ready only after its own name server returns its new address.
  minReadySeconds: 30
  selector:
    matchLabels: { app.kubernetes.io/name: annulus }
  template:
    metadata:
      labels: { app.kubernetes.io/name: annulus }
    spec:
      serviceAccountName: annulus
      # The limit for handing over a node's data after a scale-down. A restart does not wait for it.
      terminationGracePeriodSeconds: 86400
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: annulus }
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: annulus
          image: registry.example.com/annulus:0.6.0
          args: [serve]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: ANNULUS_ADVERTISE
              value: $(POD_NAME).annulus.$(POD_NAMESPACE).svc
            # The first three pods, for any number of replicas. The last entry finds all pods that are running.
            - name: ANNULUS_JOIN
              value: >-
                annulus-0.annulus.$(POD_NAMESPACE).svc:7301,
                annulus-1.annulus.$(POD_NAMESPACE).svc:7301,
                annulus-2.annulus.$(POD_NAMESPACE).svc:7301,
                annulus.$(POD_NAMESPACE).svc:7301
            # With a name, pods that have lost their volumes never create another cluster.
            - name: ANNULUS_CLUSTER_NAME
              value: annulus
            - name: ANNULUS_CLUSTER_SECRET_FILE
              value: /etc/annulus/cluster-secret
            # One for each requested CPU. It cannot be changed for an existing volume.
            - name: ANNULUS_SHARDS
              value: "2"
          ports:
            - { name: client, containerPort: 7301 }
            - { name: peer, containerPort: 7302 }
            - { name: admin, containerPort: 7303 }
          # The node uses three quarters of the memory limit.
          resources:
            requests: { cpu: "2", memory: 4Gi }
            limits: { memory: 4Gi }
          # The admin port opens after the node has joined the cluster and replayed its commit log.
          startupProbe:
            tcpSocket: { port: admin }
            periodSeconds: 2
            failureThreshold: 1800
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: { path: /ready, port: admin }
            periodSeconds: 2
            timeoutSeconds: 3
          livenessProbe:
            httpGet: { path: /health, port: admin }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          lifecycle:
            preStop:
              exec: { command: [annulus, pre-stop] }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/annulus }
            - { name: secret, mountPath: /etc/annulus, readOnly: true }
            # For the temporary files of `annulus restore`.
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: secret
          secret: { secretName: annulus, defaultMode: 0440 }
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 100Gi }
