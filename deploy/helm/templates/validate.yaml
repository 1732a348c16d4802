{{- /* Rejects values that cannot work, where the schema could not explain why. It renders nothing. */}}
{{- $name := include "understudy.fullname" . }}

{{- if not (regexMatch "^[a-z][a-z0-9-]{0,43}$" $name) }}
  {{- fail (printf "%q cannot prefix the names of pods and Services: set fullnameOverride to a DNS label of at most 44 characters that begins with a letter" $name) }}
{{- end }}
{{- if not (has (int .Values.monitor.replicaCount) (list 1 3 5)) }}
  {{- fail "monitor.replicaCount must be 1, 3 or 5, because failover needs a majority of the monitors" }}
{{- end }}
{{- if lt (int .Values.node.replicaCount) 2 }}
  {{- fail "node.replicaCount must be at least 2, because failover needs a standby" }}
{{- end }}
{{- if has "default" .Values.maps }}
  {{- fail "the map \"default\" always exists: remove it from maps" }}
{{- end }}
{{- if and .Values.backup.destination .Values.backup.existingClaim }}
  {{- fail "backups go to one place: set either backup.destination or backup.existingClaim" }}
{{- end }}
{{- if and (or .Values.backup.existingSecret .Values.backup.serviceAccountName) (not .Values.backup.destination) }}
  {{- fail "backup has credentials, but no bucket: set backup.destination to s3://BUCKET/PREFIX" }}
{{- end }}
{{- if and .Values.backup.existingKeySecret .Values.backup.unencrypted }}
  {{- fail "backups are encrypted or not: set either backup.existingKeySecret or backup.unencrypted" }}
{{- end }}
{{- if and .Values.podMonitor.enabled (not .Values.podMonitor.existingSecret) }}
  {{- fail "metrics require a login: set podMonitor.existingSecret as in deploy/helm/README.md#monitor" }}
{{- end }}

{{- /* These labels and annotations would either break the chart or be overwritten. */}}
{{- $labels := dict "commonLabels" .Values.commonLabels }}
{{- $annotations := dict "commonAnnotations" .Values.commonAnnotations }}
{{- range list "monitor" "node" "jobs" }}
  {{- $_ := set $labels (print . ".podLabels") (get $.Values .).podLabels }}
  {{- $_ := set $annotations (print . ".podAnnotations") (get $.Values .).podAnnotations }}
{{- end }}
{{- range $value, $map := $labels }}
  {{- range $key, $_ := $map }}
    {{- if regexMatch "^(understudy/member|app.kubernetes.io/(name|instance|component)|statefulset.kubernetes.io/pod-name)$" $key }}
      {{- fail (printf "the chart selects its pods by the label %s: remove it from %s" $key $value) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if ne .Release.Service (dig "app.kubernetes.io/managed-by" .Release.Service (.Values.commonLabels | default dict)) }}
  {{- fail "Helm overwrites the label app.kubernetes.io/managed-by: remove it from commonLabels" }}
{{- end }}
{{- range $value, $map := $annotations }}
  {{- range $key, $_ := $map }}
    {{- if has $key (list "helm.sh/hook" "helm.sh/hook-delete-policy" "understudy/persistence") }}
      {{- fail (printf "the chart sets the annotation %s: remove it from %s" $key $value) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $seen := list }}
{{- range .Values.users }}
  {{- if has .name $seen }}
    {{- fail (printf "user %s is listed twice: a declared user has one grant" .name) }}
  {{- end }}
  {{- if and (eq .can "admin") .map }}
    {{- fail (printf "user %s cannot be an administrator of one map: omit map, or use can: write" .name) }}
  {{- end }}
  {{- $seen = append $seen .name }}
{{- end }}

{{- /* The remaining checks need the API server. Without it, as in "helm template", lookup finds nothing. */}}

{{- /* A missing Secret would leave pods waiting. A parent chart may be about to create it. */}}
{{- if and .Chart.IsRoot (lookup "v1" "Secret" .Release.Namespace "") }}
  {{- $secret := include "understudy.secretName" (list . .Values.existingSecret) }}
  {{- if not (lookup "v1" "Secret" .Release.Namespace $secret | dig "data" "secret" "") }}
    {{- fail (printf "Secret %s with the key \"secret\" is missing: create it as in deploy/helm/README.md#install" $secret) }}
  {{- end }}
  {{- range .Values.users }}
    {{- $secret := include "understudy.secretName" (list $ .existingSecret) }}
    {{- if not (lookup "v1" "Secret" $.Release.Namespace $secret | dig "data" "password" "") }}
      {{- fail (printf "Secret %s with the key \"password\" is missing: create it for user %s" $secret .name) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* The monitors store their addresses on volumes that outlive the release. */}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-monitor-0" $name) }}
{{- with dig "metadata" "annotations" "understudy/monitors" "" $claim }}
  {{- if ne . (include "understudy.monitors" $) }}
    {{- fail (printf "monitor.replicaCount and clusterDomain are fixed at installation, and the volumes belong to the monitors %s: keep the former values, or restore a backup into a new release" .) }}
  {{- end }}
{{- end }}

{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
  {{- $installed := dig "metadata" "annotations" "understudy/persistence" "" . }}
  {{- if and $installed (eq (get .metadata.labels "app.kubernetes.io/instance") $.Release.Name) }}
    {{- $component := get .metadata.labels "app.kubernetes.io/component" }}
    {{- if ne .metadata.name (printf "%s-%s" $name $component) }}
      {{- if $.Chart.IsRoot }}
        {{- fail (printf "renaming %s would start an empty cluster: keep the former nameOverride and fullnameOverride" .metadata.name) }}
      {{- end }}
    {{- else if ne $installed (include "understudy.persistence" (list $ $component)) }}
      {{- fail (printf "%s.persistence is fixed at %s: see deploy/helm/README.md#enlarge-the-volumes" $component $installed) }}
    {{- end }}
  {{- end }}
{{- end }}
