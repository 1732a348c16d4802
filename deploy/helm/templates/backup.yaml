{{- $backup := .Values.backup }}
{{- if or $backup.destination $backup.existingClaim }}
{{- $name := printf "%s-backup" (include "understudy.fullname" .) }}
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
              {{- include "understudy.container" (list . .Values.jobs) | nindent 14 }}
                {{- if $backup.existingClaim }}
                - {name: backups, mountPath: /backups}
                {{- end }}
          volumes:
            {{- include "understudy.volumes" (list . .Values.jobs) | nindent 12 }}
            {{- if $backup.existingClaim }}
            - name: backups
              persistentVolumeClaim: {claimName: {{ quote $backup.existingClaim }}}
            {{- end }}
{{- end }}
