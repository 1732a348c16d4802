{{- $backup := .Values.backup }}
{{- if or $backup.destination $backup.existingClaim }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "understudy.fullname" . }}-backup
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "understudy.labels" . | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 21600 # a pod that cannot start must not block later backups
      podFailurePolicy:
        rules:
          - action: FailJob # after a usage error, or if only pruning failed
            onExitCodes: {operator: In, values: [2, 5]}
      template:
        metadata:
          labels:
            {{- include "understudy.selectorLabels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          {{- include "understudy.pod" (list . .Values.jobs) | nindent 10 }}
          {{- with $backup.serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          restartPolicy: Never
          containers:
            - name: backup
              command: [understudy, backup]
              args: [save, {{ $backup.destination | default "/backups" | quote }}, --keep={{ int $backup.keep }}]
              {{- with $backup.existingSecret }}
              envFrom:
                - secretRef: {name: {{ quote . }}}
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
