# One budget covers monitors and nodes, because a node needs the monitors' leader to hand over.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "understudy.metadata" (dict "root" . "name" (include "understudy.fullname" .)) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "understudy.memberLabels" . | nindent 6 }}
