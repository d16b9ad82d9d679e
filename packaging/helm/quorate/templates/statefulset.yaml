{{- $selector := dict "matchLabels" (include "quorate.selector" . | fromYaml) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    quorate/storage: {{ toJson .Values.storage | quote }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ include "quorate.replicas" . }}
  # No pod becomes ready before a majority runs.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector: {{ toJson $selector }}
  template:
    metadata:
      labels: {{- include "quorate.selector" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      serviceAccountName: {{ quote .Values.serviceAccountName }}
      priorityClassName: {{ quote .Values.priorityClassName }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- if ne .Values.antiAffinity "none" }}
      {{- $term := dict "labelSelector" $selector "topologyKey" "kubernetes.io/hostname" }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
          {{- end }}
      {{- end }}
      {{- if .Values.zones.enabled }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {{ toJson $selector }}
      {{- end }}
      containers:
        - name: quorate
          {{- include "quorate.container" . | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              # Some volume drivers apply fsGroup at every mount, and PostgreSQL refuses group-writable data.
              if [ -n "`find /var/lib/quorate -maxdepth 1 -name node -perm -g+w`" ]; then
                find /var/lib/quorate/node -depth ! -type l -exec chmod g-rwxs {} +
              fi
              exec hanode run --container --config /etc/quorate/hanode.toml
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: REVISION, value: {{ include "quorate.revision" . | quote }}}
            {{- if .Values.zones.enabled }}
            - {name: POD_ZONE_LABEL, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            {{- end }}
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
            {{- if ge (int .Values.instances) 3 }}
            httpGet: {path: /readiness, port: http}
            {{- else }}
            exec:
              command:
                - sh
                - -c
                - case $POD_NAME in *-2) hactl node list ;; *) curl -fs http://127.0.0.1:8008/readiness ;; esac
            {{- end }}
            # Standbys do not stream during a failover, but their proxies must stay in the Services to hold clients.
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 8
          lifecycle:
            # The Services must stop sending new clients before the proxy closes its ports.
            preStop: {exec: {command: [sleep, "5"]}}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            - {name: config, mountPath: /etc/quorate/hanode.toml, subPathExpr: $(POD_NAME).toml}
            - {name: secrets, mountPath: /etc/quorate/secrets}
            {{- if .Values.backup.existingSecret }}
            - {name: backup, mountPath: /etc/quorate/backup}
            {{- end }}
            - {name: run, mountPath: /run}
            - {name: shm, mountPath: /dev/shm}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: config, configMap: {name: {{ .Release.Name }}}}
        - {name: secrets, secret: {secretName: {{ include "quorate.secretName" . }}, defaultMode: 0440}}
        {{- with .Values.backup.existingSecret }}
        - {name: backup, secret: {secretName: {{ . }}, defaultMode: 0440}}
        {{- end }}
        - {name: run, emptyDir: {medium: Memory}}
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: {{ .Values.sharedMemory }}}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
