# An optional Service for clusters whose pods are at several sites. It needs Kubernetes 1.31 or newer.
# See docs/guides/kubernetes.md#run-across-sites.

# This Service sends each connection to a pod in the client's own zone, even if that pod has no quorum.
apiVersion: v1
kind: Service
metadata:
  name: kvstore-local
  labels: {app.kubernetes.io/name: kvstore}
spec:
  # A pod has only one readiness probe. Updates and drains need it to be /readyz, which a cut-off pod fails.
  publishNotReadyAddresses: true
  # A cut-off site may not reach the API server, and would then keep sending connections to the other sites' pods.
  trafficDistribution: PreferClose
  # A dead pod counts as ready here. Affinity would send every retry of a client back to it, and each retry would renew
  # the affinity, so a short timeout would not help.
  sessionAffinity: None
  selector: {app.kubernetes.io/name: kvstore}
  ports:
    - {name: https, port: 7001, targetPort: https}
