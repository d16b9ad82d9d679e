{{- $name := include "quorate.name" . }}
{{- /* Every pod's proxy routes to the right server, so no selector changes in a failover. */}}
{{- range list "rw" "ro" "pool" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ . }}
  labels: {{- include "quorate.labels" $ | nindent 4 }}
  annotations: {{ toJson $.Values.service.annotations }}
spec:
  type: {{ $.Values.service.type }}
  {{- with $.Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {{- include "quorate.selector" $ | nindent 4 }}
  ports:
    - {name: postgresql, port: 5432, targetPort: {{ . }}}
    {{- if eq . "pool" }}
    - {name: auto, port: 5433, targetPort: auto}
    {{- end }}
{{- end }}
{{- /* A fixed address per pod: with pod addresses, DNS caches would hide a restarted node for half a minute. */}}
{{- range until (include "quorate.replicas" . | int) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ . }}
  labels: {{- include "quorate.labels" $ | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ . }}
  ports:
    - {name: api, port: 7400}
    - {name: postgresql, port: 5432}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - {name: http, port: 8008}
