{{- if .Values.podMonitor.enabled }}
{{- $secret := include "understudy.secretName" (list . .Values.podMonitor.existingSecret) }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "understudy.metadata" (dict "root" . "name" (include "understudy.fullname" .) "labels" .Values.podMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "understudy.memberLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: https
      scheme: https
      interval: {{ .Values.podMonitor.interval }}
      authorization:
        credentials: {name: {{ quote $secret }}, key: password}
      tlsConfig:
        serverName: {{ include "understudy.fullname" . }}
        ca:
          secret: {name: {{ quote $secret }}, key: ca.crt}
      # The alerts and the dashboard in deploy/observability rely on these labels.
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          targetLabel: job
          replacement: understudy-${1}s
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
        - targetLabel: cluster
          replacement: {{ .Release.Namespace }}/{{ .Release.Name }}
---
{{- $name := printf "%s-proxies" (include "understudy.fullname" .) }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "understudy.metadata" (dict "root" . "name" $name "labels" .Values.podMonitor.labels) | nindent 2 }}
spec:
  # Sidecars run in the applications' namespaces. deploy/helm/README.md shows their labels and port.
  namespaceSelector: {any: true}
  selector:
    matchLabels:
      understudy/release: {{ quote .Release.Name }}
      understudy/namespace: {{ quote .Release.Namespace }}
  podMetricsEndpoints:
    - port: understudy
      interval: {{ .Values.podMonitor.interval }}
      relabelings:
        # A pod that is still starting must not page.
        - sourceLabels: [__meta_kubernetes_pod_phase]
          regex: Running
          action: keep
        - targetLabel: job
          replacement: understudy-proxies
        - sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_name]
          separator: /
          targetLabel: instance
        - targetLabel: cluster
          replacement: {{ .Release.Namespace }}/{{ .Release.Name }}
{{- end }}
