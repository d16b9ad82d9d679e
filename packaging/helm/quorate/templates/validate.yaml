{{- if not (regexMatch "^[a-z][a-z0-9-]{0,36}$" .Release.Name) }}
{{- fail (printf "release name %q cannot name the members: use up to 37 letters, digits and hyphens, starting with a letter" .Release.Name) }}
{{- end }}
{{- if and (ne .Values.synchronous.mode "async") (ge (int .Values.synchronous.standbys) (int .Values.instances)) }}
{{- fail (printf "synchronous.standbys is %v, but must be less than instances, which is %v" .Values.synchronous.standbys .Values.instances) }}
{{- end }}
{{- if hasKey .Values.parameters "shared_preload_libraries" }}
{{- fail "parameters.shared_preload_libraries cannot be set: list the libraries in preloadLibraries" }}
{{- end }}
{{- if eq (.Values.seccompProfile.type | default "") "RuntimeDefault" }}
{{- fail "seccompProfile.type is RuntimeDefault, which prevents fencing: install seccomp.json on the nodes, and use type Localhost" }}
{{- end }}
{{- /* Kubernetes would refuse the StatefulSet only after the hook has removed members. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $storage := index .metadata.annotations "quorate/storage" }}
{{- if ne $storage (toJson $.Values.storage) }}
{{- fail (printf "storage cannot be changed from %s: see \"Grow the volumes\" in docs/kubernetes.md" $storage) }}
{{- end }}
{{- /* A replaced pod with another shared secret could not reach the others. */}}
{{- range .spec.template.spec.volumes }}
{{- if eq .name "secrets" }}
{{- $from := .secret.secretName }}{{ $to := include "quorate.secretName" $ }}
{{- $current := lookup "v1" "Secret" $.Release.Namespace $from | dig "data" "secret" "" }}
{{- $next := lookup "v1" "Secret" $.Release.Namespace $to | dig "data" "secret" "" }}
{{- if not $next }}
{{- fail (printf "Secret %q is missing or has no key \"secret\": create it with the cluster's shared secret, which running pods have in /etc/quorate/secrets" $to) }}
{{- else if and $current (ne $current $next) }}
{{- fail (printf "existingSecret selects Secret %q, which has a different shared secret: copy the key \"secret\" from Secret %q" $to $from) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
