{{- range list "pre" "post" }}
{{- $name := printf "%s-%s-upgrade" $.Release.Name . }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ . }}-upgrade,{{ . }}-rollback{{ if eq . "post" }},post-install{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      # The files of the new revision, whose ConfigMap does not exist yet.
      annotations:
        hanode.toml: {{ include "quorate.nodeConfig" (list $ 0) | toJson }}
        cluster.toml: {{ include "quorate.clusterConfig" (list $ "") | toJson }}
        hook.sh: {{ $.Files.Get "files/hook.sh" | toJson }}
    spec:
      {{- include "quorate.pod" $ | nindent 6 }}
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      containers:
        - name: hook
          {{- include "quorate.container" $ | nindent 10 }}
          command: [bash, /hook/hook.sh, {{ . }}]
          env:
            - {name: RELEASE, value: {{ quote $.Release.Name }}}
            - {name: INSTANCES, value: {{ quote $.Values.instances }}}
            - {name: CONTROLLER_IDS, value: {{ toJson $.Values.controllerIds | quote }}}
            - {name: REPLICATION, value: {{ include "quorate.replication" $ | toJson }}}
            - {name: REVISION, value: {{ include "quorate.revision" $ | quote }}}
            - {name: POD_ZONE_LABEL, value: none}
          resources: {requests: {cpu: 10m, memory: 64Mi}}
          volumeMounts:
            - {name: hook, mountPath: /hook}
            - {name: hook, mountPath: /etc/quorate/hanode.toml, subPath: hanode.toml}
            - {name: secrets, mountPath: /etc/quorate/secrets}
            - {name: scratch, mountPath: /run}
            - {name: scratch, mountPath: /var/lib/quorate}
      volumes:
        - name: hook
          downwardAPI:
            items:
              {{- range list "hanode.toml" "cluster.toml" "hook.sh" }}
              - {path: {{ . }}, fieldRef: {fieldPath: "metadata.annotations['{{ . }}']"}}
              {{- end }}
        - {name: secrets, secret: {secretName: {{ include "quorate.secretName" $ }}, defaultMode: 0440}}
        - {name: scratch, emptyDir: {}}
{{- end }}
