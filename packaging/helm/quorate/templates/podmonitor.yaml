{{- if (.Values.podMonitor).enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "quorate.name" . }}
  labels: {{ merge (include "quorate.labels" . | fromYaml) (.Values.podMonitor.labels | default dict) | toJson }}
spec:
  # Makes the job's name "quorate".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - {{ merge (dict "port" "http" "path" "/metrics") (.Values.podMonitor.endpoint | default dict) | toJson }}
{{- end }}
