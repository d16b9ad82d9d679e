{{/* A map as TOML options. JSON's strings, numbers and lists are valid TOML, whereas toToml writes 5 as 5.0. */}}
{{- define "quorate.options" }}
{{- range $name, $value := . }}
{{- if not (kindIs "invalid" $value) }}
{{ toJson $name }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The replication options, in a form that is valid both as TOML and as arguments of `hactl config set`. */}}
{{- define "quorate.replication" -}}
{{- $sync := .Values.synchronous }}
{{- $min := kindIs "invalid" $sync.minStandbys | ternary (min 1 (sub .Values.instances 2)) $sync.minStandbys }}
{{- $isAsync := or (eq $sync.mode "async") (eq (int .Values.instances) 1) -}}
synchronous={{ ternary "async" $sync.mode $isAsync | toJson }}
write_quorum={{ ternary 0 $sync.standbys $isAsync }}
write_quorum_min={{ ternary 0 $min $isAsync }}
{{- end }}

{{/* The cluster configuration. Arguments: the root context, and the prefix of the section names. */}}
{{- define "quorate.clusterConfig" -}}
{{- $values := (first .).Values }}{{ $prefix := last . -}}
{{ include "quorate.replication" (first .) }}
hba = {{ toJson $values.hba }}
{{- include "quorate.options" $values.cluster }}

[{{ $prefix }}parameters]
{{- include "quorate.options" $values.parameters }}
{{- $restore := ($values.bootstrap).restore | default dict }}
{{- if and $restore.enabled (not $restore.originalIsLost) (kindIs "invalid" ($values.parameters).archive_mode) }}
archive_mode = "off"
{{- end }}
{{- with $values.preloadLibraries }}
shared_preload_libraries = {{ join "," . | toJson }}
{{- end }}
{{- with $values.initdb }}

[{{ $prefix }}initdb]
{{- include "quorate.options" . }}
{{- end }}

[[{{ $prefix }}role]]
name = {{ toJson $values.database.owner }}
password_file = "/etc/quorate/secrets/password"

[[{{ $prefix }}database]]
{{- include "quorate.options" $values.database }}
{{- end }}

{{/* The hanode.toml of a pod. Arguments: the root context, and the pod's ordinal. */}}
{{- define "quorate.nodeConfig" -}}
{{- $root := first . }}{{ $ordinal := last . }}{{ $values := $root.Values }}
{{- $release := include "quorate.name" $root }}{{ $pod := printf "%s-%d" $release $ordinal }}
{{- $isController := lt $ordinal 3 }}{{ $isMember := lt $ordinal (int $values.instances) }}
{{- $adopts := (($values.bootstrap).restore).enabled }}
{{- /* Restored data starts with its stored parameters, and the hook sizes it afterward. */}}
{{- $sizing := and $isMember (not $adopts) (include "quorate.sizing" $root) -}}
control_plane = "{{ $release }}"
secret_file = "/etc/quorate/secrets/secret"
initial_access = "closed"
{{- if $values.zones.enabled }}
zone = "${env:POD_ZONE_LABEL}"
{{- end }}

[node]
name = "{{ $pod }}"
roles = {{ list (ternary "controller" "" $isController) (ternary "agent" "" $isMember) "proxy" | compact | toJson }}
listen = "0.0.0.0:7400"
advertise = "{{ $pod }}:7400"
data_dir = "/var/lib/quorate/node"
run_dir = "/run/quorate"
{{- if $isController }}
{{- $id := index $values.controllerIds $ordinal | int }}

[raft]
node_id = {{ $id }}
join = {{ gt $id 3 }}
{{- end }}
{{- range $i, $id := slice $values.controllerIds 0 (include "quorate.controllers" $root | int) }}

[[controller]]
id = {{ $id }}
name = "{{ $release }}-{{ $i }}"
address = "{{ $release }}-{{ $i }}:7400"
{{- end }}

[proxy]
{{- $proxy := empty $sizing | ternary (dict "pool_size" 20 "servers_max" 25) dict }}
{{- if ($values.tls).existingSecret }}
{{- $proxy = merge $proxy (dict "certificate_file" "/etc/quorate/tls/tls.crt" "key_file" "/etc/quorate/tls/tls.key") }}
{{- end }}
{{- include "quorate.options" (include "quorate.override" (list $proxy $values.proxy) | fromJson) }}

[[proxy.cluster]]
name = "main"
rw_port = 6432
ro_port = 6433
pool_port = 6434
auto_port = 6435
{{- if $isMember }}

[[cluster]]
name = "main"
bootstrap_members = [{{ range until (int $values.instances) }}"{{ $release }}-{{ . }}", {{ end }}]
{{ include "quorate.clusterConfig" (list $root "cluster.") }}
{{- with $sizing }}

[cluster.sizing]
{{- . }}
{{- end }}

[[member]]
cluster = "main"
name = "{{ $pod }}"
address = "{{ $pod }}:5432"
data_dir = "/var/lib/quorate/node/main"
extra_socket_dirs = ["/run/postgresql"]
superuser_peer_auth = true
{{- if $adopts }}
adopt = true
{{- end }}
certificate_names = [
{{- range list "rw" "ro" "pool" }}
  {{- $service := printf "%s-%s" $release . }}{{ $namespace := $root.Release.Namespace }}
  "{{ $service }}", "{{ $service }}.{{ $namespace }}", "{{ $service }}.{{ $namespace }}.svc",
  "{{ $service }}.{{ $namespace }}.svc.{{ $values.clusterDomain | default "cluster.local" }}",
{{- end }}
{{- range ($values.tls).extraNames }}
  {{ toJson . }},
{{- end }}
]
tags.revision = "${env:REVISION}"
{{- with $values.backup.repository }}

[backup]
{{- include "quorate.options" $values.backup.options }}

[[backup.repository]]
{{- include "quorate.options" . }}
{{- if $values.backup.existingSecret }}
secret_file = "/etc/quorate/backup/secret"
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The file that the hook passes to `hactl config apply`. */}}
{{- define "quorate.appliedConfig" -}}
{{ include "quorate.clusterConfig" (list . "") }}
{{- with include "quorate.sizing" . }}

[sizing]
{{- . }}
{{- end }}
{{- end }}

{{/* The file from which `hactl restore` learns the repository. */}}
{{- define "quorate.restoreConfig" -}}
{{- $restore := .Values.bootstrap.restore -}}
secret_file = "/etc/quorate/secrets/secret"

[backup]
{{- include "quorate.options" (pick (.Values.backup.options | default dict) "threads") }}

[[backup.repository]]
{{- include "quorate.options" ($restore.repository | default .Values.backup.repository) }}
{{- if $restore.existingSecret }}
secret_file = "/etc/quorate/restore/secret"
{{- else if and .Values.backup.existingSecret (not $restore.repository) }}
secret_file = "/etc/quorate/backup/secret"
{{- end }}
{{- end }}
