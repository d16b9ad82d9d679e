{{- define "quorate.replicas" }}{{ max .Values.instances 3 }}{{ end }}

{{- define "quorate.secretName" }}{{ .Values.existingSecret | default .Release.Name }}{{ end }}

{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorate.labels" -}}
{{ include "quorate.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ print "quorate-" .Chart.Version | replace "+" "_" | trunc 63 | trimAll ".-_" }}
{{- end }}

{{/* Fields that the pods of the nodes and of the hooks have in common. */}}
{{- define "quorate.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  {{- with .Values.seccompProfile }}
  seccompProfile: {{ toJson . }}
  {{- end }}
{{- end }}

{{- define "quorate.container" -}}
{{- $repository := required "image.repository is required: set it to your image of Quorate" .Values.image.repository -}}
image: {{ printf "%s:%v" $repository (.Values.image.tag | default (replace "+" "_" .Chart.AppVersion)) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/*
Changes whenever the pods must be replaced. Members report it as a tag, which tells the hook when a rollout is complete.
*/}}
{{- define "quorate.revision" -}}
{{- $live := list "instances" "synchronous" "parameters" "preloadLibraries" "hba" "cluster" "initdb" "database" "service" "disruptionBudget" "controllerIds" }}
{{- $values := deepCopy .Values }}
{{- range $live }}{{ $_ := unset $values . }}{{ end }}
{{- list $values (min .Values.instances 3) .Chart.Version .Chart.AppVersion | toJson | sha256sum | trunc 12 }}
{{- end }}
