# The Service for applications. Monitors and nodes both forward to the primary, and the monitors stay ready while a
# node catches up. It must not publish unready addresses, because those include pods that are stopping.
apiVersion: v1
kind: Service
metadata:
  {{- include "understudy.metadata" (dict "root" . "name" (include "understudy.fullname" .) "annotations" .Values.service.annotations) | nindent 2 }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "understudy.memberLabels" . | nindent 4 }}
  ports:
    - {name: https, port: 8080, targetPort: https}
{{- range $component := list "monitor" "node" }}
{{- range $i := until (int (get $.Values $component).replicaCount) }}
{{- $pod := printf "%s-%s-%d" (include "understudy.fullname" $) $component $i }}
---
# A pod's own Service keeps its IP address across restarts. With a headless one, peers would wait for DNS caches.
apiVersion: v1
kind: Service
metadata:
  {{- include "understudy.metadata" (dict "root" $ "name" $pod "component" $component) | nindent 2 }}
spec:
  publishNotReadyAddresses: true # a pod needs its peers to become ready, and to hand over
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - {name: https, port: 8080, targetPort: https}
{{- end }}
{{- end }}
