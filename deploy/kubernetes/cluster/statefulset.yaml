# The nodes of the cluster. Pod consensusctl-N runs the member with the id N.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: consensusctl
  labels:
    app.kubernetes.io/name: consensusctl
spec:
  serviceName: consensusctl
  # As many as cluster.toml has members.
  replicas: 3
  # The ids of members start at 1, too.
  ordinals:
    start: 1
  # A node becomes ready only with a quorum, so it must not have to wait for the one before it. Updates still replace one
  # pod at a time, and wait until it is ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: consensusctl
  template:
    metadata:
      labels:
        app.kubernetes.io/name: consensusctl
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # Otherwise, each start would change the permissions of all files in the volume.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          # A host that fails must not take more than one node with it.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: consensusctl
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: consensusctl
      containers:
        - name: node
          image: consensusctl
          # There must be no `--create` here: a node that has lost its volume must not start as a new one.
          args:
            - node
            - --id=$(NODE_ID)
            - --config=/etc/consensusctl/cluster.toml
            - --certificate=/run/consensusctl/node.pem
            - --data-dir=/var/lib/consensusctl/node
            - --listen=0.0.0.0:5001
            - --marker=/var/lib/consensusctl-markers/node
            - --rejoin
          env:
            - name: NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
          ports:
            - name: etcd
              containerPort: 5001
          # /livez needs only the node itself. Use it where a failure restarts the node: /readyz also fails if there is
          # no quorum, and restarts would not bring it back.
          startupProbe:
            httpGet:
              path: /livez
              port: etcd
              scheme: HTTPS
            # A node reads its log before it answers. It has ten minutes.
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet:
              path: /livez
              port: etcd
              scheme: HTTPS
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: etcd
              scheme: HTTPS
            periodSeconds: 5
            # The node itself gives up after two seconds, and says why.
            timeoutSeconds: 4
            failureThreshold: 2
          resources:
            requests:
              cpu: 500m
              memory: 2Gi
            limits:
              # The store may use an eighth of this, unless cluster.toml has a `quota_bytes`.
              memory: 2Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
          volumeMounts:
            - name: configuration
              mountPath: /etc/consensusctl
              readOnly: true
            # Only the node's own file, so that a node that was broken into cannot act as another one.
            - name: keys
              mountPath: /run/consensusctl/node.pem
              subPathExpr: node-$(NODE_ID).pem
              readOnly: true
            - name: data
              mountPath: /var/lib/consensusctl
            - name: marker
              mountPath: /var/lib/consensusctl-markers
      volumes:
        - name: configuration
          configMap:
            name: consensusctl
        - name: keys
          secret:
            secretName: consensusctl-keys
            # For the group above: files of secrets always belong to root.
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        # Two processes must never run as the same node. If your storage has no CSI driver, use ReadWriteOnce, and never
        # delete a pod with --force.
        accessModes:
          - ReadWriteOncePod
        resources:
          requests:
            storage: 10Gi
    # The rollback marker shows the node that `data` was restored from a snapshot. Never restore this volume with it.
    - metadata:
        name: marker
        labels:
          velero.io/exclude-from-backup: "true"
      spec:
        accessModes:
          - ReadWriteOncePod
        resources:
          requests:
            storage: 1Gi
