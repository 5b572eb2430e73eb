{{- /* Applies the values that are stored in the cluster. Each container can be repeated. */}}
{{- define "plinth.configureJob" -}}
# Reads fail until a restore is complete, which can take hours.
backoffLimit: {{ if .Values.restore.url }}1000{{ else }}6{{ end }}
template:
  {{- include "plinth.jobPod" . | nindent 2 }}
    initContainers:
      - name: await-cluster
        args: [nodes, keep, {{ include "plinth.nodes" . | quote }}, --prepare, --wait]
        {{- include "plinth.fencedClient" . | nindent 8 }}
      {{- if .Values.restore.url }}
      - name: await-restore
        {{- include "plinth.unlessStandby" . | nindent 8 }}
        args: [list, plinth-helm-test, --count]
        {{- include "plinth.fencedClient" . | nindent 8 }}
      {{- end }}
    # These run side by side: a missing pod must not delay a revocation, nor a wrong bucket the new coordinators.
    containers:
      {{- include "plinth.usersContainer" . | nindent 6 }}
      {{- if .Values.backup.url }}
      - name: backup
        {{- include "plinth.unlessStandby" . | nindent 8 }}
        args:
          - backup
          - start
          - {{ quote .Values.backup.url }}
          - --retention={{ .Values.backup.retention }}
          {{- if .Values.backup.noEncryption }}
          - --no-encryption
          {{- end }}
          {{- include "plinth.bucketFlags" . | trim | nindent 10 }}
        {{- include "plinth.fencedClient" . | nindent 8 }}
      {{- end }}
      - name: nodes
        args: [nodes, keep, {{ include "plinth.nodes" . | quote }}, --wait]
        {{- include "plinth.fencedClient" . | nindent 8 }}
      {{- if .Values.parameters }}
      - name: parameters
        args:
          - config
          - set
          {{- range $parameter, $value := .Values.parameters }}
          - {{ printf "%s=%d" $parameter (int64 $value) | quote }}
          {{- end }}
        {{- include "plinth.fencedClient" . | nindent 8 }}
      {{- end }}
    volumes: {{- include "plinth.usersVolume" . | nindent 6 }}
{{- end }}

{{- if and .Values.backup.url (eq (trimSuffix "/" (toString .Values.backup.url)) (trimSuffix "/" (toString .Values.restore.url))) }}
{{- fail "backup.url must differ from restore.url; give each cluster its own prefix" }}
{{- end }}
{{- with .Values.standbyOf }}
{{- if $.Values.restore.url }}
{{- fail "set either restore.url or standbyOf" }}
{{- end }}

{{- /* The first upgrade after a promotion applies `backup` and `users`, and must cut off neither the old primary nor the clients. */}}
{{- if ne ($.Values.backup.url | default .) . }}
{{- fail "backup.url must be empty or equal standbyOf, because a promoted standby continues its primary's backup" }}
{{- end }}
{{- if $.Values.defaultUser }}
{{- fail "with standbyOf, leave defaultUser unset; a generated token would replace that of the primary after a promotion" }}
{{- end }}
{{- range $user, $settings := omit $.Values.users "anonymous" }}
{{- if not $settings.existingSecret }}
{{- fail (printf "with standbyOf, set users.%s.existingSecret to a Secret with the user's token at the primary; a generated one would replace that after a promotion" $user) }}
{{- end }}
{{- end }}
{{- end }}
{{- $spec := include "plinth.configureJob" . }}
{{- $runsHooks := include "plinth.runsHooks" . }}
{{- $name := print (include "plinth.name" .) "-configure" }}
{{- if not $runsHooks }}
{{- $name = include "plinth.hashedName" (list . "-configure" $spec) }}
{{- end -}}

apiVersion: batch/v1
kind: Job
metadata: {{- include "plinth.hookMetadata" (list . $name "post-install,post-upgrade,post-rollback") | nindent 2 }}
spec:
  {{- if not $runsHooks }}
  # `kubectl apply` deletes no hook, and must run this one again if the values return to these.
  ttlSecondsAfterFinished: 60
  {{- end }}
  {{- $spec | nindent 2 }}
