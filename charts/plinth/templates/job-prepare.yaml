{{- /*
Moves data and coordinators off the pods that are about to go, and readmits those that are about to return.
An upgrade that keeps the number of pods skips this hook, because it may be the repair of a cluster that is down.
Both hooks have one name, so that each deletes a Job that an abandoned upgrade has left with another list of nodes.
*/}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "plinth.name" .) }}
{{- $current := dig "spec" "replicas" 0 $running | int }}
{{- $isScaling := and $current (ne $current (int .Values.replicas)) }}
{{- if and (ge $current 3) (lt (int .Values.replicas) 3) }}
{{- fail "a cluster of three or more nodes cannot shrink below three replicas" }}
{{- end }}

{{- /* The hook has the new credentials, while the pods still have the old ones. */}}
{{- if and $isScaling (ne (dig "metadata" "annotations" "plinth/secrets" "" $running) (include "plinth.secretNames" .)) }}
{{- fail "change replicas in one upgrade, and tls or existingSecret in another" }}
{{- end -}}

apiVersion: batch/v1
kind: Job
metadata:
  {{- include "plinth.metadata" (list . "-configure") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-rollback{{ if $isScaling }},pre-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    metadata:
      labels: {{- include "plinth.labels" . | nindent 8 }}
    spec:
      {{- include "plinth.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      terminationGracePeriodSeconds: 1
      containers:
        - name: nodes
          args: [nodes, keep, {{ include "plinth.nodes" . | quote }}, --prepare, --wait]
          {{- include "plinth.client" . | nindent 10 }}
      volumes:
        - name: secrets
          projected:
            defaultMode: 0440
            sources: {{- include "plinth.clientSecrets" . | nindent 14 }}
