{{- if not .Values.existingSecret }}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace .Release.Name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    # The volumes and the backups outlive the release, and need this secret.
    helm.sh/resource-policy: keep
data:
  secret: {{ $stored.secret | default (randAlphaNum 48 | b64enc) }}
  password: {{ $stored.password | default (randAlphaNum 32 | b64enc) }}
{{- end }}
