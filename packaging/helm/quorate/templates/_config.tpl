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
{{- $isAsync := eq $sync.mode "async" -}}
synchronous={{ toJson $sync.mode }}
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
{{- $release := $root.Release.Name }}{{ $pod := printf "%s-%d" $release $ordinal }}
{{- $isController := lt $ordinal 3 }}{{ $isMember := lt $ordinal (int $values.instances) -}}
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
{{- range $i, $id := $values.controllerIds }}

[[controller]]
id = {{ $id }}
name = "{{ $release }}-{{ $i }}"
address = "{{ $release }}-{{ $i }}:7400"
{{- end }}

[proxy]
{{- include "quorate.options" $values.proxy }}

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

[[member]]
cluster = "main"
name = "{{ $pod }}"
address = "{{ $pod }}:5432"
data_dir = "/var/lib/quorate/node/main"
extra_socket_dirs = ["/run/postgresql"]
superuser_peer_auth = true
certificate_names = [
{{- range list "rw" "ro" "pool" }}
  {{- $service := printf "%s-%s" $release . }}{{ $namespace := $root.Release.Namespace }}
  "{{ $service }}", "{{ $service }}.{{ $namespace }}", "{{ $service }}.{{ $namespace }}.svc",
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
