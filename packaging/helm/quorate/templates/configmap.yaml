{{- $name := include "quorate.name" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
data:
  {{- range until (include "quorate.replicas" . | int) }}
  {{ $name }}-{{ . }}.toml: |
    {{- include "quorate.nodeConfig" (list $ .) | nindent 4 }}
  {{- end }}
  {{- if ((.Values.bootstrap).restore).enabled }}
  restore.toml: |
    {{- include "quorate.restoreConfig" . | nindent 4 }}
  {{- end }}
  {{- with include "quorate.passwd" . }}
  passwd: {{ toJson . }}
  {{- end }}
{{- with include "quorate.sizing" . }}
---
# Tells upgrades, and a later installation on the same volumes, that the chart sizes this cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-sizing
  labels: {{- include "quorate.labels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  sizing.toml: {{ trim . | toJson }}
{{- end }}
