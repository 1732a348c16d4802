{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "understudy.fullname" . }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "understudy.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "understudy.memberLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: https
      scheme: https
      interval: {{ .Values.podMonitor.interval }}
      authorization:
        credentials: {name: {{ quote .Values.podMonitor.existingSecret }}, key: password}
      tlsConfig:
        serverName: {{ include "understudy.fullname" . }}
        ca:
          secret: {name: {{ quote .Values.podMonitor.existingSecret }}, key: ca.crt}
      # The alerts and the dashboard in deploy/observability rely on these labels.
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          targetLabel: job
          replacement: understudy-${1}s
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
        - targetLabel: cluster
          replacement: {{ .Release.Namespace }}/{{ .Release.Name }}
{{- end }}
