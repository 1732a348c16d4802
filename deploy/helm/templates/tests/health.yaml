{{- $name := printf "%s-test" (include "understudy.fullname" .) }}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := include "understudy.metadata" (dict "root" . "name" $name "annotations" $hook) | fromYaml }}
# Succeeds if the Service for applications responds, every map is served, and a failover is possible.
apiVersion: v1
kind: Pod
{{ include "understudy.pod" (dict "root" . "component" "test" "metadata" $metadata) }}
  restartPolicy: Never
  containers:
    - name: health
      command: [understudy, health, "--monitor={{ include "understudy.fullname" . }}:8080", --timeout=30s]
      {{- include "understudy.container" (list . .Values.jobs) | nindent 6 }}
  volumes:
    {{- include "understudy.volumes" (list . .Values.jobs) | nindent 4 }}
