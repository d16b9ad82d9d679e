{{/* `helm upgrade --reuse-values` omits the defaults of values that the installed chart lacks, so any may be missing. */}}

{{- define "quorate.name" }}{{ .Values.fullnameOverride | default .Release.Name }}{{ end }}

{{- define "quorate.controllers" }}{{ eq (int .Values.instances) 1 | ternary 1 3 }}{{ end }}

{{- define "quorate.replicas" }}{{ max .Values.instances (include "quorate.controllers" .) }}{{ end }}

{{- define "quorate.secretName" }}{{ .Values.existingSecret | default (include "quorate.name" .) }}{{ end }}

{{/* Empty under `helm template`. An API server returns a list even if there are no items. */}}
{{- define "quorate.canLookUp" }}{{ if lookup "v1" "Service" .Release.Namespace "" }}true{{ end }}{{ end }}

{{/* Merges the second map into the first, as JSON. Unlike with `merge`, false and 0 win too, and null removes a key. */}}
{{- define "quorate.override" }}
{{- $result := first . }}
{{- range $key, $value := last . }}
{{- if kindIs "invalid" $value }}{{ $_ := unset $result $key }}{{ else }}{{ $_ := set $result $key $value }}{{ end }}
{{- end }}
{{- toJson $result }}
{{- end }}

{{/* The items of a list, to continue a YAML list. */}}
{{- define "quorate.items" }}{{ with . }}{{ toYaml . }}{{ end }}{{ end }}

{{/* A command that runs a script of files/. It is inline, because a ConfigMap would change under running pods. */}}
{{- define "quorate.script" }}{{ list "bash" "-c" ((first .).Files.Get (print "files/" (last .))) (last .) | toJson }}{{ end }}

{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ include "quorate.name" . | quote }}
{{- end }}

{{- define "quorate.labels" -}}
{{ include "quorate.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ print "quorate-" .Chart.Version | replace "+" "_" | trunc 63 | trimAll ".-_" }}
{{- end }}

{{/* Fields that the pods of the nodes and of the hooks have in common. */}}
{{- define "quorate.pod" -}}
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
priorityClassName: {{ quote .Values.priorityClassName }}
{{- $context := dict "runAsNonRoot" true "runAsUser" 999 "runAsGroup" 999 "fsGroup" 999 "fsGroupChangePolicy" "OnRootMismatch" }}
{{- range $key, $profile := pick .Values "seccompProfile" "appArmorProfile" }}
{{- if $profile }}{{ $_ := set $context $key $profile }}{{ end }}
{{- end }}
securityContext: {{ include "quorate.override" (list $context .Values.podSecurityContext) }}
{{- end }}

{{- define "quorate.jobPod" -}}
{{ include "quorate.pod" . }}
affinity: {{ pick (.Values.affinity | default dict) "nodeAffinity" | toJson }}
restartPolicy: Never
terminationGracePeriodSeconds: 1
{{- end }}

{{/* The /etc/passwd for another user ID than the image's. initdb and peer authentication need the user's name. */}}
{{- define "quorate.passwd" }}
{{- with (.Values.podSecurityContext).runAsUser -}}
root:x:0:0::/root:/usr/sbin/nologin
postgres:x:{{ int . }}:{{ dig "runAsGroup" 999 $.Values.podSecurityContext | int }}::/var/lib/postgresql:/bin/bash
{{ end }}
{{- end }}

{{- define "quorate.container" -}}
{{- $repository := required "image.repository is required: set it to your image of Quorate" .Values.image.repository -}}
image: {{ printf "%s:%v" $repository (.Values.image.tag | default (replace "+" "_" .Chart.AppVersion)) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- $context := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
securityContext: {{ include "quorate.override" (list $context .Values.securityContext) }}
{{- end }}

{{- define "quorate.jobContainer" -}}
{{ include "quorate.container" . }}
resources: {{ (.Values.hooks).resources | default (dict "requests" (dict "cpu" "10m" "memory" "64Mi")) | toJson }}
{{- end }}

{{/* The Secrets of a node, by their directory in /etc/quorate. */}}
{{- define "quorate.secrets" }}
{{- $secrets := dict "secrets" (include "quorate.secretName" .) }}
{{- with .Values.backup.existingSecret }}{{ $_ := set $secrets "backup" . }}{{ end }}
{{- with (.Values.tls).existingSecret }}{{ $_ := set $secrets "tls" . }}{{ end }}
{{- $restore := (.Values.bootstrap).restore | default dict }}
{{- if $restore.enabled }}
{{- with $restore.keySecret }}{{ $_ := set $secrets "restore-key" . }}{{ end }}
{{- with $restore.existingSecret }}{{ $_ := set $secrets "restore" . }}{{ end }}
{{- end }}
{{- toJson $secrets }}
{{- end }}

{{/* Fields that a node's container and the container that restores its data have in common. */}}
{{- define "quorate.nodeContainer" -}}
{{- $name := include "quorate.name" . }}{{ $restore := (.Values.bootstrap).restore | default dict -}}
{{ include "quorate.container" . }}
resources: {{ toJson .Values.resources }}
envFrom: {{ .Values.extraEnvFrom | default list | toJson }}
env:
  - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: REVISION, value: {{ include "quorate.revision" . | quote }}}
  {{- if .Values.zones.enabled }}
  - {name: POD_ZONE_LABEL, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
  {{- end }}
  {{- if eq (int .Values.instances) 2 }}
  - {name: WITNESS, value: {{ $name }}-2}
  {{- end }}
  {{- with (.Values.readiness).maxLag }}
  - {name: READY_LAG, value: {{ quote . }}}
  {{- end }}
  {{- if $restore.enabled }}
  - {name: CONTROLLERS, value: {{ include "quorate.controllers" . | quote }}}
  - {name: OWNER, value: {{ quote .Values.database.owner }}}
  - {name: KEY_FILE, value: "{{ if $restore.keySecret }}/etc/quorate/restore-key/key{{ end }}"}
  - {name: ORIGINAL_IS_LOST, value: "{{ $restore.originalIsLost }}"}
  - {name: ACCEPT_INCOMPLETE, value: "{{ $restore.acceptIncomplete }}"}
  {{- end }}
  {{- include "quorate.items" .Values.extraEnv | nindent 2 }}
volumeMounts:
  - {name: data, mountPath: /var/lib/quorate}
  - {name: config, mountPath: /etc/quorate/hanode.toml, subPathExpr: $(POD_NAME).toml}
  {{- if $restore.enabled }}
  - {name: config, mountPath: /etc/quorate/restore.toml, subPath: restore.toml}
  {{- end }}
  {{- if include "quorate.passwd" . }}
  - {name: config, mountPath: /etc/passwd, subPath: passwd}
  {{- end }}
  {{- range $dir, $_ := include "quorate.secrets" . | fromJson }}
  - {name: {{ $dir }}, mountPath: /etc/quorate/{{ $dir }}}
  {{- end }}
  - {name: run, mountPath: /run}
  - {name: shm, mountPath: /dev/shm}
  - {name: tmp, mountPath: /tmp}
  {{- include "quorate.items" .Values.extraVolumeMounts | nindent 2 }}
{{- end }}

{{/*
Changes whenever the pods must be replaced. Members report it as a tag, which tells the hook when a rollout is complete.
*/}}
{{- define "quorate.revision" -}}
{{- $live := list "instances" "synchronous" "parameters" "preloadLibraries" "hba" "cluster" "initdb" "database" "service" "disruptionBudget" "controllerIds" "hooks" "podMonitor" "global" }}
{{- $values := deepCopy .Values }}
{{- range $live }}{{ $_ := unset $values . }}{{ end }}
{{- list $values (min .Values.instances 3) .Chart.Version .Chart.AppVersion (.Files.Glob "files/*").AsConfig | toJson | sha256sum | trunc 12 }}
{{- end }}
