{{- $name := include "quorate.name" . }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,36}$" $name) }}
{{- fail (printf "%q cannot name the members: set fullnameOverride to up to 37 letters, digits and hyphens, starting with a letter" $name) }}
{{- end }}
{{- if and (gt (int .Values.instances) 1) (ne .Values.synchronous.mode "async") (ge (int .Values.synchronous.standbys) (int .Values.instances)) }}
{{- fail (printf "synchronous.standbys is %v, but must be less than instances, which is %v" .Values.synchronous.standbys .Values.instances) }}
{{- end }}
{{- if hasKey .Values.parameters "shared_preload_libraries" }}
{{- fail "parameters.shared_preload_libraries cannot be set: list the libraries in preloadLibraries" }}
{{- end }}
{{- $seccomp := coalesce (.Values.securityContext).seccompProfile (.Values.podSecurityContext).seccompProfile .Values.seccompProfile }}
{{- if eq (($seccomp | default dict).type | default "") "RuntimeDefault" }}
{{- fail "seccompProfile.type is RuntimeDefault, which prevents fencing: install seccomp.json on the nodes, and use type Localhost" }}
{{- end }}
{{- $address := (.Values.backup.repository).address | default "" }}
{{- if hasPrefix "/" $address }}
{{- $isMounted := false }}
{{- range (include "quorate.nodeContainer" . | fromYaml).volumeMounts }}
{{- if hasPrefix (print (clean .mountPath) "/") (print $address "/") }}{{ $isMounted = true }}{{ end }}
{{- end }}
{{- if not $isMounted }}
{{- fail (printf "backup.repository.address is %s, where nothing is mounted: add a volume that all pods share to extraVolumes and extraVolumeMounts" $address) }}
{{- end }}
{{- end }}
{{- $restore := (.Values.bootstrap).restore | default dict }}
{{- if $restore.enabled }}
{{- $source := ($restore.repository).address | default $address }}
{{- $isSame := eq (clean $source) (clean $address) }}
{{- if not $source }}
{{- fail "bootstrap.restore has no repository: set backup.repository or bootstrap.restore.repository" }}
{{- else if and $isSame (not $restore.originalIsLost) }}
{{- fail (printf "the restored cluster would take over the backups in %s: set bootstrap.restore.originalIsLost, or for a copy, move that address from backup.repository to bootstrap.restore.repository" $source) }}
{{- else if and (not $isSame) $restore.originalIsLost }}
{{- fail "bootstrap.restore.originalIsLost continues the backups in backup.repository, but the restore reads another repository: unset it" }}
{{- else if and (not $isSame) (not (has ((.Values.parameters).archive_mode | default "off" | toString | lower) (list "off" "false" "no" "0"))) }}
{{- fail "the copy could write into the WAL archive of the original: unset parameters.archive_mode, or set bootstrap.restore.enabled=false if the restore has finished" }}
{{- end }}
{{- end }}
{{- /* Kubernetes would refuse the StatefulSet only after the hook has removed members. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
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
