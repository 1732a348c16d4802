{{/*
The metadata and spec of every pod. The caller continues the spec with its containers and volumes.
Arguments: root and component. A bare Pod also passes its own metadata.
*/}}
{{- define "understudy.pod" -}}
{{- $root := .root -}}
{{- $isMember := has .component (list "monitor" "node") -}}
{{- $values := get $root.Values (ternary .component "jobs" $isMember) -}}

{{- $selector := include (ternary "understudy.memberLabels" "understudy.selectorLabels" $isMember) $root | fromYaml -}}
{{- $_ := set $selector "app.kubernetes.io/component" .component -}}
{{- $labels := mergeOverwrite dict ($root.Values.commonLabels | default dict) ($values.podLabels | default dict) $selector -}}
{{- $annotations := mergeOverwrite dict ($root.Values.commonAnnotations | default dict) ($values.podAnnotations | default dict) -}}

{{- $serviceAccount := $values.serviceAccountName -}}
{{- if eq .component "backup" }}
  {{- $serviceAccount = $root.Values.backup.serviceAccountName | default $serviceAccount }}
{{- end }}

{{- /* The user's rules add to the chart's, so that a node affinity cannot put both replicas on one machine. */}}
{{- $affinity := deepCopy ($values.affinity | default dict) -}}
{{- if and $isMember $root.Values.podAntiAffinity.enabled }}
  {{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
  {{- $antiAffinity := $affinity.podAntiAffinity | default dict }}
  {{- $term := include "understudy.antiAffinityTerm" . | fromYaml }}
  {{- $_ := set $antiAffinity $required (prepend (get $antiAffinity $required | default list) $term) }}
  {{- $_ := set $affinity "podAntiAffinity" $antiAffinity }}
{{- end -}}

metadata:
  {{- mergeOverwrite (.metadata | default dict) (dict "labels" $labels "annotations" $annotations) | toYaml | nindent 2 }}
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  imagePullSecrets: {{ include "understudy.imagePullSecrets" $root }}
  securityContext: {{ include "understudy.securityContext" (list $root $root.Values.podSecurityContext) }}
  nodeSelector: {{ toJson $values.nodeSelector }}
  tolerations: {{ toJson $values.tolerations }}
  {{- with $serviceAccount }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  {{- with $values.priorityClassName }}
  priorityClassName: {{ quote . }}
  {{- end }}
  {{- with $affinity }}
  affinity:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with $values.topologySpreadConstraints }}
  topologySpreadConstraints:
    {{- /* A constraint without a selector would match no pod, and so have no effect. */}}
    {{- range . }}
    - {{ hasKey . "labelSelector" | ternary . (merge (dict "labelSelector" (dict "matchLabels" $selector)) .) | toJson }}
    {{- end }}
  {{- end }}
{{- end }}

{{/* The rule that keeps a component's pods apart. Arguments: root and component. */}}
{{- define "understudy.antiAffinityTerm" -}}
topologyKey: {{ .root.Values.podAntiAffinity.topologyKey }}
labelSelector:
  matchLabels:
    {{- include "understudy.memberLabels" .root | nindent 4 }}
    {{- /* A single monitor must outlive either node, so it avoids the nodes too. */}}
    {{- if gt (int .root.Values.monitor.replicaCount) 1 }}
    app.kubernetes.io/component: {{ .component }}
    {{- end }}
{{- end }}

{{/* The image. As in Docker, a first element with a dot or a colon is a registry. It overrides the global one. */}}
{{- define "understudy.image" -}}
{{- $repository := .Values.image.repository -}}
{{- $registry := (.Values.global).imageRegistry -}}
{{- if and $registry (not (regexMatch "^[^/]*[.:][^/]*/" $repository)) }}
  {{- $repository = printf "%s/%s" (trimSuffix "/" $registry) (trimPrefix "localhost/" $repository) }}
{{- end -}}
{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* The chart's and the global pull secrets, as JSON. Each may be a name or an object. */}}
{{- define "understudy.imagePullSecrets" -}}
{{- $secrets := list -}}
{{- range concat (.Values.imagePullSecrets | default list) ((.Values.global).imagePullSecrets | default list) }}
  {{- $secrets = append $secrets (kindIs "string" . | ternary (dict "name" .) .) }}
{{- end -}}
{{ uniq $secrets | toJson }}
{{- end }}

{{/* A security context as JSON, without the IDs if OpenShift assigns them. Arguments: the root context, and the value. */}}
{{- define "understudy.securityContext" -}}
{{- $root := first . -}}
{{- $context := last . | default dict -}}
{{- $adapt := ((($root.Values.global).compatibility).openshift).adaptSecurityContext | default "disabled" -}}
{{- if or (eq $adapt "force") (and (eq $adapt "auto") ($root.Capabilities.APIVersions.Has "security.openshift.io/v1")) }}
  {{- $context = omit $context "runAsUser" "runAsGroup" "fsGroup" }}
{{- end -}}
{{ toJson $context }}
{{- end }}
