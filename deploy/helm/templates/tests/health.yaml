# Succeeds if the Service for applications responds, every map is served, and a failover is possible.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "understudy.fullname" . }}-test
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "understudy.labels" . | nindent 4 }}
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "understudy.pod" (list . .Values.jobs) | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: health
      command: [understudy, health, "--monitor={{ include "understudy.fullname" . }}:8080", --timeout=30s]
      {{- include "understudy.container" (list . .Values.jobs) | nindent 6 }}
  volumes:
    {{- include "understudy.volumes" (list . .Values.jobs) | nindent 4 }}
