# A trial on one machine, such as kind or minikube. It does not survive the loss of that machine.
allowKill: true
podAntiAffinity:
  enabled: false
monitor:
  resources:
    requests: {cpu: 25m, memory: 64Mi}
node:
  persistence:
    size: 1Gi
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 512Mi}
