# A kvstore cluster with TLS and access tokens, for any namespace. It needs an image that you build, and the Secrets
# kvstore-tls and kvstore-root-token. See docs/guides/kubernetes.md, which also says what has not been tested.

# This headless Service gives each pod a stable DNS name, such as kvstore-0.kvstore-nodes.NAMESPACE.svc.
apiVersion: v1
kind: Service
metadata:
  name: kvstore-nodes
  labels: {app.kubernetes.io/name: kvstore}
spec:
  clusterIP: None
  # A node becomes ready only after it has reached other nodes, so their names must resolve before they are ready.
  # The names also let clients reach a pod that is cut off from the others.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: kvstore}
  ports:
    - {name: https, port: 7001, targetPort: https}
    - {name: peer, port: 7101, targetPort: peer}
---
# This Service sends each connection to a ready node. It is for HTTP clients that take only one address.
apiVersion: v1
kind: Service
metadata:
  name: kvstore
  labels: {app.kubernetes.io/name: kvstore}
spec:
  # Each client stays with one pod, so that its weak reads see its own writes.
  sessionAffinity: ClientIP
  selector: {app.kubernetes.io/name: kvstore}
  ports:
    - {name: https, port: 7001, targetPort: https}
---
# Each key has three replicas, so only one node may be down at a time, however many nodes the cluster has.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvstore
  labels: {app.kubernetes.io/name: kvstore}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: kvstore}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvstore
  labels: {app.kubernetes.io/name: kvstore}
spec:
  # This number of pods does not change the cluster's members. Follow the guide to add or remove a node.
  replicas: 3
  serviceName: kvstore-nodes
  # The first node cannot become ready alone, so the default policy would never start the second one.
  podManagementPolicy: Parallel
  # With Parallel, a RollingUpdate stops kvstore-2 even while kvstore-0 is unready, which loses the majority. So
  # applying this file restarts no pod. Run rollout.py afterwards, which respects the disruption budget. The null
  # removes the settings of a RollingUpdate from an existing StatefulSet.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  # Kubernetes counts a pod as available once it has been ready for this long, and rollout.py waits for that before it
  # stops the next pod. The disruption budget, and so `kubectl drain`, does not wait.
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: kvstore}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kvstore}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # This covers the preStop hook and --drain-timeout-s, which is 10 s by default.
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: kvstore}
      # If the machines are in several zones, each zone should get a pod.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: kvstore}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # Volumes belong to root. This group lets the node write its data and read its Secrets.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: kvstore
          image: kvstore:local
          # The first three pods create the cluster. Every later pod asks them to be admitted.
          command: [sh, -euc]
          args:
            - |
              case "$KVSTORE_NAME" in
                kvstore-[012])
                  exec kvstore serve --members "kvstore-0=$PEER_0,kvstore-1=$PEER_1,kvstore-2=$PEER_2" ;;
                *)
                  exec kvstore serve --join "$PEER_0,$PEER_1,$PEER_2" ;;
              esac
          # Kubernetes replaces $(NAME) only with a variable that comes earlier in this list.
          env:
            - name: KVSTORE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: DOMAIN, value: "kvstore-nodes.$(NAMESPACE).svc"}
            - {name: PEER_0, value: "kvstore-0.$(DOMAIN):7101"}
            - {name: PEER_1, value: "kvstore-1.$(DOMAIN):7101"}
            - {name: PEER_2, value: "kvstore-2.$(DOMAIN):7101"}
            - {name: KVSTORE_PEER, value: "$(KVSTORE_NAME).$(DOMAIN):7101"}
            - {name: KVSTORE_PEER_LISTEN, value: "0.0.0.0:7101"}
            - {name: KVSTORE_HTTP, value: "0.0.0.0:7001"}
            # Clients learn this address from the cluster. It must be a name that the certificate covers.
            - {name: KVSTORE_HTTP_ADVERTISE, value: "$(KVSTORE_NAME).$(DOMAIN):7001"}
            # The node creates this subdirectory, so it owns the directory and can make it private.
            - {name: KVSTORE_DATA, value: /data/node}
            - {name: KVSTORE_TLS_CERT, value: /etc/kvstore/tls/tls.crt}
            - {name: KVSTORE_TLS_KEY, value: /etc/kvstore/tls/tls.key}
            - {name: KVSTORE_PEER_TLS_CA, value: /etc/kvstore/tls/ca.crt}
            - {name: KVSTORE_ROOT_TOKEN_FILE, value: /etc/kvstore/root-token/token}
            # The probes send no token.
            - {name: KVSTORE_HEALTH_ACCESS, value: open}
            # The last three variables are for commands such as `kubectl exec statefulset/kvstore -- kvstore status`.
            - name: KVSTORE_ENDPOINTS
              value: https://kvstore-0.$(DOMAIN):7001,https://kvstore-1.$(DOMAIN):7001,https://kvstore-2.$(DOMAIN):7001
            - {name: KVSTORE_CA, value: /etc/kvstore/tls/ca.crt}
            - {name: KVSTORE_TOKEN_FILE, value: /etc/kvstore/root-token/token}
          ports:
            - {name: https, containerPort: 7001}
            - {name: peer, containerPort: 7101}
          # A node may take up to ten minutes to open a large database, for example after an upgrade.
          startupProbe:
            httpGet: {scheme: HTTPS, port: https, path: /livez}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          # /livez does not depend on other nodes, so Kubernetes does not restart a node that is waiting or recovering.
          livenessProbe:
            httpGet: {scheme: HTTPS, port: https, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Do not use /readyz/weak here. Updates and drains would then stop a pod while another has no quorum.
          readinessProbe:
            httpGet: {scheme: HTTPS, port: https, path: /readyz}
            periodSeconds: 3
            timeoutSeconds: 3
            failureThreshold: 2
          # The node keeps serving while Kubernetes removes the pod from the kvstore Service.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          # There is no CPU limit, because a throttled node delays the requests of the other nodes too.
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          # Do not mount the Secrets with subPath, because Kubernetes does not update such files.
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /etc/kvstore/tls, readOnly: true}
            - {name: root-token, mountPath: /etc/kvstore/root-token, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tls
          secret: {secretName: kvstore-tls, defaultMode: 0440}
        - name: root-token
          secret: {secretName: kvstore-root-token, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
