{{- $name := include "quorate.name" . }}
{{- $isRendered := not (include "quorate.canLookUp" .) }}
{{- $secrets := pick (include "quorate.secrets" . | fromJson) "secrets" "tls" }}
{{- range list "pre" "post" }}
{{- /* Argo CD runs pre-upgrade hooks before an installation too. */}}
{{- $mayBeNew := and $isRendered (eq . "pre") }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ . }}-upgrade
  labels: {{- include "quorate.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ . }}-upgrade,{{ . }}-rollback{{ if eq . "post" }},post-install{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ ($.Values.hooks).podLabels | default dict | toJson }}
      annotations:
        {{- with ($.Values.hooks).podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
        # The files of the new revision, whose ConfigMap does not exist yet.
        hanode.toml: {{ include "quorate.nodeConfig" (list $ 0) | toJson }}
        cluster.toml: {{ include "quorate.appliedConfig" $ | toJson }}
        passwd: {{ include "quorate.passwd" $ | toJson }}
    spec:
      {{- include "quorate.jobPod" $ | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: hook
          {{- include "quorate.jobContainer" $ | nindent 10 }}
          command: {{ include "quorate.script" (list $ "hook.sh") }}
          args: [{{ . }}]
          envFrom: {{ $.Values.extraEnvFrom | default list | toJson }}
          env:
            - {name: RELEASE, value: {{ quote $name }}}
            - {name: INSTANCES, value: {{ quote $.Values.instances }}}
            - {name: CONTROLLER_IDS, value: {{ slice $.Values.controllerIds 0 (include "quorate.controllers" $ | int) | toJson | quote }}}
            - {name: REPLICATION, value: {{ include "quorate.replication" $ | toJson }}}
            - {name: REVISION, value: {{ include "quorate.revision" $ | quote }}}
            - {name: POD_ZONE_LABEL, value: none}
            - {name: MAY_BE_NEW, value: "{{ $mayBeNew }}"}
            {{- include "quorate.items" $.Values.extraEnv | nindent 12 }}
          volumeMounts:
            - {name: hook, mountPath: /hook}
            - {name: hook, mountPath: /etc/quorate/hanode.toml, subPath: hanode.toml}
            {{- if include "quorate.passwd" $ }}
            - {name: hook, mountPath: /etc/passwd, subPath: passwd}
            {{- end }}
            {{- range $dir, $_ := $secrets }}
            - {name: {{ $dir }}, mountPath: /etc/quorate/{{ $dir }}}
            {{- end }}
            - {name: scratch, mountPath: /run}
            - {name: scratch, mountPath: /var/lib/quorate}
      volumes:
        - name: hook
          downwardAPI:
            items:
              {{- range list "hanode.toml" "cluster.toml" "passwd" }}
              - {path: {{ . }}, fieldRef: {fieldPath: "metadata.annotations['{{ . }}']"}}
              {{- end }}
        {{- range $dir, $secret := $secrets }}
        - {name: {{ $dir }}, secret: {secretName: {{ $secret }}, defaultMode: 0440, optional: {{ $mayBeNew }}}}
        {{- end }}
        - {name: scratch, emptyDir: {}}
{{- end }}
