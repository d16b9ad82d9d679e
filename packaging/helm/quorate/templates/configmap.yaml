apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
data:
  {{- range until (include "quorate.replicas" . | int) }}
  {{ $.Release.Name }}-{{ . }}.toml: |
    {{- include "quorate.nodeConfig" (list $ .) | nindent 4 }}
  {{- end }}
