{{- /* Applies the values that are stored in the cluster. Each container can be repeated. */}}
{{- if and .Values.backup.url (eq (trimSuffix "/" (toString .Values.backup.url)) (trimSuffix "/" (toString .Values.restore.url))) }}
{{- fail "backup.url must differ from restore.url; give each cluster its own prefix" }}
{{- end }}
{{- $name := include "plinth.name" . -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "plinth.metadata" (list . "-configure") | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- if .Values.restore.url }}
  # Reads fail until the restore is complete, which can take hours.
  backoffLimit: 1000
  {{- end }}
  template:
    metadata:
      labels: {{- include "plinth.labels" . | nindent 8 }}
    spec:
      {{- include "plinth.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      terminationGracePeriodSeconds: 1
      initContainers:
        - name: await-cluster
          args: [nodes, keep, {{ include "plinth.nodes" . | quote }}, --prepare, --wait]
          {{- include "plinth.client" . | nindent 10 }}
        {{- if .Values.restore.url }}
        - name: await-restore
          args: [list, plinth-helm-test, --count]
          {{- include "plinth.client" . | nindent 10 }}
        {{- end }}
      # These run side by side: a missing pod must not delay a revocation, nor a wrong bucket the new coordinators.
      containers:
        {{- if .Values.users }}
        - name: users
          args: [users, apply, /secrets/users.json{{ if .Values.pruneUsers }}, --prune{{ end }}]
          {{- include "plinth.client" . | nindent 10 }}
        {{- end }}
        {{- if .Values.backup.url }}
        - name: backup
          args:
            - backup
            - start
            - {{ quote .Values.backup.url }}
            - --retention={{ .Values.backup.retention }}
            {{- include "plinth.bucketFlags" . | trim | nindent 12 }}
          {{- include "plinth.client" . | nindent 10 }}
        {{- end }}
        - name: nodes
          args: [nodes, keep, {{ include "plinth.nodes" . | quote }}, --wait]
          {{- include "plinth.client" . | nindent 10 }}
        {{- if .Values.parameters }}
        - name: parameters
          args:
            - config
            - set
            {{- range $parameter, $value := .Values.parameters }}
            - {{ printf "%s=%d" $parameter (int64 $value) | quote }}
            {{- end }}
          {{- include "plinth.client" . | nindent 10 }}
        {{- end }}
      volumes:
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              {{- include "plinth.clientSecrets" . | nindent 14 }}
              - configMap: {name: {{ $name }}, items: [{key: users.json, path: users.json}]}
              {{- range $user, $settings := omit .Values.users "anonymous" }}
              - secret:
                  name: {{ $settings.existingSecret | default (print $name "-user-" $user) | quote }}
                  items: [{key: token, path: tokens/{{ $user }}}]
              {{- end }}
