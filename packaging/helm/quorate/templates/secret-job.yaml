{{- /* `helm template` cannot read the Secret, and would render another one each time. */}}
{{- if not (or .Values.existingSecret (include "quorate.canLookUp" .)) }}
{{- $name := include "quorate.name" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-secret
  labels: {{- include "quorate.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-secret
  labels: {{- include "quorate.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-secret
  labels: {{- include "quorate.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-secret}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-secret}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so other values need another name.
  name: {{ $name }}-secret-{{ list (include "quorate.revision" .) .Values.hooks | toJson | sha256sum | trunc 8 }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  template:
    metadata:
      labels: {{ (.Values.hooks).podLabels | default dict | toJson }}
      annotations: {{ (.Values.hooks).podAnnotations | default dict | toJson }}
    spec:
      {{- include "quorate.jobPod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-secret
      containers:
        - name: create
          {{- include "quorate.jobContainer" . | nindent 10 }}
          command: {{ include "quorate.script" (list . "create-secret.sh") }}
          args: [{{ quote $name }}]
{{- end }}
