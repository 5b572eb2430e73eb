{{- /* `helm test` writes a key through the Service, and deletes it on the condition that it has that value. A standby only returns its status. */}}
{{- if include "plinth.runsHooks" . -}}
{{- /* This pod has no Job, so it takes the pods' labels and annotations too. */}}
{{- $metadata := include "plinth.hookMetadata" (list . (print (include "plinth.name" .) "-test") "test") | fromYaml -}}
apiVersion: v1
kind: Pod
metadata: {{- merge $metadata (include "plinth.jobPod" . | fromYaml).metadata | toYaml | nindent 2 }}
spec:
  {{- include "plinth.pod" . | nindent 2 }}
  restartPolicy: Never
  initContainers:
    - name: write
      {{- include "plinth.unlessStandby" . | nindent 6 }}
      args: [put, plinth-helm-test, written, --ttl=10m]
      {{- include "plinth.client" . | nindent 6 }}
  containers:
    - name: delete
      {{- include "plinth.unlessStandby" . | nindent 6 }}
      args: [delete, plinth-helm-test, --if-value=written]
      {{- include "plinth.client" . | nindent 6 }}
  volumes:
    - name: secrets
      projected:
        defaultMode: 0440
        sources: {{- include "plinth.clientSecrets" . | nindent 10 }}
{{- end }}
