# One budget covers monitors and nodes, because a node needs the monitors' leader to hand over.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "understudy.fullname" . }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "understudy.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "understudy.memberLabels" . | nindent 6 }}
