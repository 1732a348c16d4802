{{- define "understudy.name" -}}
{{ .Values.nameOverride | default .Chart.Name }}
{{- end }}

{{/* The prefix of all resource names. validate.yaml limits its length. */}}
{{- define "understudy.fullname" -}}
{{- $name := include "understudy.name" . -}}
{{- $default := contains $name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $name) -}}
{{ .Values.fullnameOverride | default $default }}
{{- end }}

{{- define "understudy.selectorLabels" -}}
app.kubernetes.io/name: {{ include "understudy.name" . | quote }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* Selects monitors and nodes, but not the pods of jobs. */}}
{{- define "understudy.memberLabels" -}}
{{ include "understudy.selectorLabels" . }}
understudy/member: "true"
{{- end }}

{{- define "understudy.labels" -}}
{{ include "understudy.selectorLabels" . }}
app.kubernetes.io/version: {{ quote .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 }}
{{- end }}

{{/*
The metadata of every object. Arguments: root and name, and optionally component, labels and annotations.
Labels and annotations are merged as maps, so that no key appears twice. The more specific value wins.
*/}}
{{- define "understudy.metadata" -}}
{{- $labels := include "understudy.labels" .root | fromYaml -}}
{{- $labels = mergeOverwrite $labels (.root.Values.commonLabels | default dict) (.labels | default dict) -}}
{{- with .component }}
  {{- $_ := set $labels "app.kubernetes.io/component" . }}
{{- end -}}
name: {{ .name }}
namespace: {{ quote .root.Release.Namespace }}
labels:
  {{- toYaml $labels | nindent 2 }}
{{- with mergeOverwrite dict (.root.Values.commonAnnotations | default dict) (.annotations | default dict) }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The name of a Secret. Arguments: the root context, and an existingSecret value, which may be a template. */}}
{{- define "understudy.secretName" -}}
{{ tpl (last .) (first .) | trim | required (printf "existingSecret %q renders an empty name" (last .)) }}
{{- end }}

{{/* The DNS suffix of the release's Services. */}}
{{- define "understudy.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The value of --peers: NAME=HOST:PORT for each monitor. */}}
{{- define "understudy.peers" -}}
{{- range $i := until (int .Values.monitor.replicaCount) -}}
{{- $pod := printf "%s-monitor-%d" (include "understudy.fullname" $) $i -}}
{{ if $i }},{{ end }}{{ $pod }}={{ $pod }}.{{ include "understudy.domain" $ }}:8080
{{- end -}}
{{- end }}

{{/* The value of --monitors: HOST:PORT for each monitor. */}}
{{- define "understudy.monitors" -}}
{{- range $i := until (int .Values.monitor.replicaCount) -}}
{{ if $i }},{{ end }}{{ include "understudy.fullname" $ }}-monitor-{{ $i }}.{{ include "understudy.domain" $ }}:8080
{{- end -}}
{{- end }}

{{/* The value of --host: every name of the Service for applications. */}}
{{- define "understudy.hosts" -}}
{{- $name := include "understudy.fullname" . -}}
{{ $name }},{{ $name }}.{{ .Release.Namespace }},{{ $name }}.{{ .Release.Namespace }}.svc,
{{- $name }}.{{ include "understudy.domain" . }}
{{- range .Values.service.extraHosts }},{{ . }}{{ end -}}
{{- end }}

{{/* The volumes of every pod. Arguments: the root context, and the values of monitor, node or jobs. */}}
{{- define "understudy.volumes" -}}
- name: secret
  secret:
    secretName: {{ include "understudy.secretName" (list (first .) (first .).Values.existingSecret) | quote }}
    defaultMode: 0440
    items: [{key: secret, path: secret}]
{{- with (last .).extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/*
The fields of every container, with the same arguments. They end with volumeMounts, so that the caller can add more.
The variables let the CLI run without flags. It falls back to the Service, where nodes respond without a monitor.
*/}}
{{- define "understudy.container" -}}
{{- $root := first . -}}
{{- $values := last . -}}
image: {{ include "understudy.image" $root | quote }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
securityContext: {{ include "understudy.securityContext" (list $root $root.Values.securityContext) }}
resources: {{ toJson $values.resources }}
terminationMessagePolicy: FallbackToLogsOnError
env:
  - name: POD_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: UNDERSTUDY_SECRET_FILE
    value: /etc/understudy/secret
  - name: UNDERSTUDY_MONITOR
    value: {{ include "understudy.monitors" $root }},{{ include "understudy.fullname" $root }}:8080
  {{- with $values.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
volumeMounts:
  - {name: secret, mountPath: /etc/understudy, readOnly: true}
  {{- with $values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/*
A component's persistence value as JSON, with the global storage class applied. Arguments: the root context, and
"monitor" or "node". A StatefulSet that was installed without a class stays without one, because its volume template
is immutable.
*/}}
{{- define "understudy.persistence" -}}
{{- $root := first . -}}
{{- $persistence := deepCopy (get $root.Values (last .)).persistence -}}
{{- $class := ($root.Values.global).storageClass | default ($root.Values.global).defaultStorageClass -}}
{{- if and $class (not $persistence.storageClass) (not $root.Values.ignoreGlobalStorageClass) }}
  {{- $name := printf "%s-%s" (include "understudy.fullname" $root) (last .) }}
  {{- $statefulSet := lookup "apps/v1" "StatefulSet" $root.Release.Namespace $name }}
  {{- $installed := dig "metadata" "annotations" "understudy/persistence" "{}" $statefulSet | fromJson }}
  {{- if or (not $installed) $installed.storageClass }}
    {{- $_ := set $persistence "storageClass" $class }}
  {{- end }}
{{- end -}}
{{ toJson $persistence }}
{{- end }}

{{/* The spec of a PersistentVolumeClaim, from a persistence value. By convention, "-" disables dynamic provisioning. */}}
{{- define "understudy.claim" -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ quote .size }}}}
{{- with .storageClass }}
storageClassName: {{ eq . "-" | ternary "" . | quote }}
{{- end }}
{{- end }}
