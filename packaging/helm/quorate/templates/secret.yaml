{{- $name := include "quorate.name" . }}
{{- if and (not .Values.existingSecret) (include "quorate.canLookUp" .) }}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    # The volumes and the backups outlive the release, and need this secret.
    helm.sh/resource-policy: keep
data:
  secret: {{ $stored.secret | default (randAlphaNum 48 | b64enc) }}
  password: {{ $stored.password | default (randAlphaNum 32 | b64enc) }}
{{- end }}
