# The StatefulSets that version 0.9.0 renders by default, without the mutable fields of their specs. Never regenerate it.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: understudy-monitor
  namespace: default
  labels:
    app.kubernetes.io/name: understudy
    app.kubernetes.io/instance: understudy
    app.kubernetes.io/version: 0.9.0
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: understudy-0.9.0
    app.kubernetes.io/component: monitor
  annotations:
    understudy/persistence: '{"size":"1Gi","storageClass":""}'
spec:
  serviceName: understudy
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: understudy
      app.kubernetes.io/instance: understudy
      app.kubernetes.io/component: monitor
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
      annotations:
        understudy/monitors: understudy-monitor-0.default.svc.cluster.local:8080,understudy-monitor-1.default.svc.cluster.local:8080,understudy-monitor-2.default.svc.cluster.local:8080
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 1Gi
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: understudy-node
  namespace: default
  labels:
    app.kubernetes.io/name: understudy
    app.kubernetes.io/instance: understudy
    app.kubernetes.io/version: 0.9.0
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: understudy-0.9.0
    app.kubernetes.io/component: node
  annotations:
    understudy/persistence: '{"size":"5Gi","storageClass":""}'
spec:
  serviceName: understudy
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: understudy
      app.kubernetes.io/instance: understudy
      app.kubernetes.io/component: node
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
      annotations:
        understudy/monitors: understudy-monitor-0.default.svc.cluster.local:8080,understudy-monitor-1.default.svc.cluster.local:8080,understudy-monitor-2.default.svc.cluster.local:8080
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 5Gi
