{{/* A Kubernetes quantity in bytes, or 0 if it is missing. */}}
{{- define "quorate.bytes" }}
{{- $text := toString . }}{{ $unit := regexFind "[A-Za-z]*$" $text }}
{{- $factors := dict "" 1 "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- mulf (trimSuffix $unit $text) (get $factors $unit) | int64 }}
{{- end }}

{{/* The options of [cluster.sizing], or nothing if the chart does not size this cluster. */}}
{{- define "quorate.sizing" }}
{{- $name := include "quorate.name" . }}{{ $namespace := .Release.Namespace }}
{{- $wanted := .Values.sizing }}
{{- if not (kindIs "bool" $wanted) }}
  {{- $wanted = lookup "v1" "ConfigMap" $namespace (print $name "-sizing") }}
  {{- if and (not $wanted) (not (lookup "v1" "ConfigMap" $namespace $name)) (include "quorate.canLookUp" .) }}
    {{- $wanted = true }}
    {{- /* A new release continues with the volumes of an uninstalled one. */}}
    {{- range until 3 }}
      {{- if lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name .) }}{{ $wanted = false }}{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $resources := merge dict ((.Values.resources).limits | default dict) ((.Values.resources).requests | default dict) }}
{{- $megabytes := div (include "quorate.bytes" $resources.memory) 1048576 }}
{{- if and $wanted (ge $megabytes 256) }}
  {{- include "quorate.options" (dict "memory" (print $megabytes "MB") "cpus" $resources.cpu "storage" .Values.storage.size) }}
{{- else if eq (toString .Values.sizing) "true" }}
  {{- fail "sizing is true, but resources has no memory limit or request of at least 256Mi" }}
{{- end }}
{{- end }}
