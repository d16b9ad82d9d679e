{{- $name := include "quorate.name" . }}
{{- $selector := dict "matchLabels" (include "quorate.selector" . | fromYaml) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    quorate/storage: {{ toJson .Values.storage | quote }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ include "quorate.replicas" . }}
  # No pod becomes ready before a majority runs.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector: {{ toJson $selector }}
  template:
    metadata:
      labels: {{ merge dict $selector.matchLabels (.Values.podLabels | default dict) | toJson }}
      annotations: {{ merge dict (.Values.podAnnotations | default dict) (dict "kubectl.kubernetes.io/default-container" "quorate") | toJson }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      serviceAccountName: {{ quote .Values.serviceAccountName }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- range $key, $value := pick .Values "schedulerName" "runtimeClassName" "dnsConfig" "hostAliases" }}
      {{- if $value }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
      {{- $affinity := .Values.affinity | default dict | deepCopy }}
      {{- if ne .Values.antiAffinity "none" }}
      {{- $term := dict "labelSelector" $selector "topologyKey" "kubernetes.io/hostname" }}
      {{- if eq .Values.antiAffinity "preferred" }}{{ $term = dict "weight" 100 "podAffinityTerm" $term }}{{ end }}
      {{- $key := print .Values.antiAffinity "DuringSchedulingIgnoredDuringExecution" }}
      {{- $terms := append (dig "podAntiAffinity" $key list $affinity) $term }}
      {{- $_ := set $affinity "podAntiAffinity" (set ($affinity.podAntiAffinity | default dict) $key $terms) }}
      {{- end }}
      affinity: {{ toJson $affinity }}
      {{- if or .Values.zones.enabled .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- if .Values.zones.enabled }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {{ toJson $selector }}
        {{- end }}
        {{- include "quorate.items" .Values.topologySpreadConstraints | nindent 8 }}
      {{- end }}
      {{- $restore := (.Values.bootstrap).restore | default dict }}
      {{- if or $restore.enabled .Values.extraInitContainers }}
      initContainers:
        {{- include "quorate.items" .Values.extraInitContainers | nindent 8 }}
        {{- if $restore.enabled }}
        - name: restore
          {{- include "quorate.nodeContainer" . | nindent 10 }}
          command: {{ include "quorate.script" (list . "restore.sh") }}
          args: {{ $restore.args | default list | toJson }}
        {{- end }}
      {{- end }}
      containers:
        - name: quorate
          {{- include "quorate.nodeContainer" . | nindent 10 }}
          command: {{ include "quorate.script" (list . "start.sh") }}
          ports:
            - {name: postgresql, containerPort: 5432}
            - {name: rw, containerPort: 6432}
            - {name: ro, containerPort: 6433}
            - {name: pool, containerPort: 6434}
            - {name: auto, containerPort: 6435}
            - {name: api, containerPort: 7400}
            - {name: http, containerPort: 8008}
          startupProbe:
            httpGet: {path: /liveness, port: http}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /liveness, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            exec:
              command: {{ include "quorate.script" (list . "ready.sh") }}
            periodSeconds: 2
            timeoutSeconds: 10
            # After a failover, the standbys need a moment to stream again.
            failureThreshold: 8
          lifecycle:
            # The Services must stop sending new clients before the proxy closes its ports.
            preStop: {exec: {command: [sleep, "5"]}}
        {{- include "quorate.items" .Values.extraContainers | nindent 8 }}
      volumes:
        - {name: config, configMap: {name: {{ $name }}}}
        {{- range $dir, $secret := include "quorate.secrets" . | fromJson }}
        - {name: {{ $dir }}, secret: {secretName: {{ $secret }}, defaultMode: 0440}}
        {{- end }}
        - {name: run, emptyDir: {medium: Memory}}
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: {{ .Values.sharedMemory }}}}
        - {name: tmp, emptyDir: {}}
        {{- include "quorate.items" .Values.extraVolumes | nindent 8 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
