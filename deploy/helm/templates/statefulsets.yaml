{{- $name := include "understudy.fullname" . }}
{{- range $component := list "monitor" "node" }}
{{- $values := get $.Values $component }}
{{- $persistence := include "understudy.persistence" (list $ $component) }}
{{- $annotations := dict "understudy/persistence" $persistence }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "understudy.metadata" (dict "root" $ "name" (print $name "-" $component) "component" $component "annotations" $annotations) | nindent 2 }}
spec:
  replicas: {{ $values.replicaCount }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel # after a full restart, no pod becomes ready alone
  selector:
    matchLabels:
      {{- include "understudy.selectorLabels" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  template:
    {{- include "understudy.pod" (dict "root" $ "component" $component) | nindent 4 }}
      terminationGracePeriodSeconds: 90 # longer than preStop and --hand-off together
      containers:
        - name: {{ $component }}
          command: [understudy-{{ $component }}]
          args:
            - --name=$(POD_NAME)
            - --advertise=$(POD_NAME).{{ include "understudy.domain" $ }}:8080
            - --host={{ include "understudy.hosts" $ }}
            {{- if eq $component "monitor" }}
            - --peers={{ include "understudy.peers" $ }}
            {{- else }}
            - --monitors={{ include "understudy.monitors" $ }}
            - --hand-off=1m
            {{- end }}
            {{- if $.Values.allowKill }}
            - --allow-kill
            {{- end }}
            {{- range $values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          {{- include "understudy.container" (list $ $values) | nindent 10 }}
            - {name: data, mountPath: /data}
          ports:
            - {name: https, containerPort: 8080}
          lifecycle:
            preStop:
              sleep: {seconds: 5} # until the Service has stopped sending new connections
          startupProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 600 # a large map takes minutes to load
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
      volumes:
        {{- include "understudy.volumes" (list $ $values) | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        annotations:
          # This template is immutable, so Kubernetes rejects other monitors even where validate.yaml cannot.
          understudy/monitors: {{ include "understudy.monitors" $ }}
      spec:
        {{- include "understudy.claim" (fromJson $persistence) | nindent 8 }}
{{- end }}
