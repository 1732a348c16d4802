{{- $backup := .Values.backup }}
{{- if or $backup.destination $backup.existingClaim }}
{{- $name := printf "%s-backup" (include "understudy.fullname" .) }}
{{- /* The key is named by a variable, so that a restore, which replaces the arguments, finds it too. */}}
{{- $jobs := deepCopy .Values.jobs }}
{{- if or $backup.existingKeySecret $backup.unencrypted }}
  {{- $keyFile := empty $backup.existingKeySecret | ternary "none" "/etc/understudy-backup/key" }}
  {{- $variable := dict "name" "UNDERSTUDY_BACKUP_KEY_FILE" "value" $keyFile }}
  {{- $_ := set $jobs "extraEnv" (append ($jobs.extraEnv | default list) $variable) }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "understudy.metadata" (dict "root" . "name" $name) | nindent 2 }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    {{- $job := include "understudy.metadata" (dict "root" . "name" $name "component" "backup") | fromYaml }}
    metadata:
      {{- pick $job "labels" "annotations" | toYaml | nindent 6 }}
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 21600 # a pod that cannot start must not block later backups
      podFailurePolicy:
        rules:
          - action: FailJob # after a usage error, or if only pruning failed
            onExitCodes: {operator: In, values: [2, 5]}
      template:
        {{- include "understudy.pod" (dict "root" . "component" "backup") | nindent 8 }}
          restartPolicy: Never
          containers:
            - name: backup
              command: [understudy, backup]
              args: [save, {{ $backup.destination | default "/backups" | quote }}, --keep={{ int $backup.keep }}]
              {{- with $backup.existingSecret }}
              envFrom:
                - secretRef: {name: {{ include "understudy.secretName" (list $ .) | quote }}}
              {{- end }}
              {{- include "understudy.container" (list . $jobs) | nindent 14 }}
                {{- if $backup.existingKeySecret }}
                - {name: backup-key, mountPath: /etc/understudy-backup, readOnly: true}
                {{- end }}
                {{- if $backup.existingClaim }}
                - {name: backups, mountPath: /backups}
                {{- end }}
          volumes:
            {{- include "understudy.volumes" (list . $jobs) | nindent 12 }}
            {{- with $backup.existingKeySecret }}
            - name: backup-key
              secret:
                secretName: {{ include "understudy.secretName" (list $ .) | quote }}
                defaultMode: 0440
                items: [{key: key, path: key}]
            {{- end }}
            {{- if $backup.existingClaim }}
            - name: backups
              persistentVolumeClaim: {claimName: {{ quote $backup.existingClaim }}}
            {{- end }}
{{- end }}
