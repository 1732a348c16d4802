{{- $name := include "understudy.fullname" . }}
{{- range $component := list "monitor" "node" }}
{{- $values := get $.Values $component }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-{{ $component }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "understudy.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
  annotations:
    understudy/persistence: {{ toJson $values.persistence | quote }}
spec:
  replicas: {{ $values.replicaCount }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel # after a full restart, no pod becomes ready alone
  selector:
    matchLabels:
      {{- include "understudy.selectorLabels" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  template:
    metadata:
      labels:
        {{- include "understudy.memberLabels" $ | nindent 8 }}
        app.kubernetes.io/component: {{ $component }}
        {{- with $values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations: {{ toJson $values.podAnnotations }}
    spec:
      {{- include "understudy.pod" (list $ $values) | nindent 6 }}
      {{- with $values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      terminationGracePeriodSeconds: 90 # longer than preStop and --hand-off together
      {{- if $.Values.podAntiAffinity.enabled }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ $.Values.podAntiAffinity.topologyKey }}
              labelSelector:
                matchLabels:
                  {{- include "understudy.memberLabels" $ | nindent 18 }}
                  {{- /* A single monitor must outlive either node, so it avoids the nodes too. */}}
                  {{- if gt (int $.Values.monitor.replicaCount) 1 }}
                  app.kubernetes.io/component: {{ $component }}
                  {{- end }}
      {{- end }}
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
        {{- include "understudy.claim" $values.persistence | nindent 8 }}
{{- end }}
