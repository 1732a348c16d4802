{{- if or .Values.maps .Values.users }}
{{- $container := include "understudy.container" (list . .Values.jobs) }}
{{- $name := printf "%s-provisioning" (include "understudy.fullname" .) }}
{{- $hook := dict "helm.sh/hook" "post-install,post-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
# Creates the declared maps and users. The image has no shell, so each command is a container. All are idempotent.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "understudy.metadata" (dict "root" . "name" $name "annotations" $hook) | nindent 2 }}
spec:
  backoffLimit: 3
  activeDeadlineSeconds: 1800
  podFailurePolicy:
    rules:
      - action: FailJob # a retry cannot fix a usage error or a rejection
        onExitCodes: {operator: In, values: [2, 4]}
  template:
    {{- include "understudy.pod" (dict "root" . "component" "provisioning") | nindent 4 }}
      restartPolicy: Never
      initContainers:
        # Any read waits for a primary. This one matches no keys, so it logs no data.
        - name: wait
          command: [understudy, list, .helm-probe/, --timeout=4m]
          {{- $container | nindent 10 }}
        {{- range $i, $map := .Values.maps }}
        - name: map-{{ $i }}
          command: [understudy, map, create, {{ quote $map }}, --if-not-exists, --timeout=1m]
          {{- $container | nindent 10 }}
        {{- end }}
        {{- range $i, $user := .Values.users }}
        - name: user-{{ $i }}
          command: [understudy, user, add, {{ quote .name }}, --timeout=1m]
          args:
            - --new-password-file=/user/password
            - --can={{ .can }}
            {{- with .map }}
            - --map={{ . }}
            {{- end }}
          {{- $container | nindent 10 }}
            - {name: user-{{ $i }}, mountPath: /user, readOnly: true}
        {{- end }}
      containers:
        - name: report
          command: [understudy, map, list, --timeout=1m]
          {{- $container | nindent 10 }}
      volumes:
        {{- include "understudy.volumes" (list . .Values.jobs) | nindent 8 }}
        {{- range $i, $user := .Values.users }}
        - name: user-{{ $i }}
          secret: {secretName: {{ include "understudy.secretName" (list $ .existingSecret) | quote }}, defaultMode: 0440}
        {{- end }}
{{- end }}
