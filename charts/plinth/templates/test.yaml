{{- /* `helm test` writes a key through the Service, and deletes it on the condition that it has that value. */ -}}
apiVersion: v1
kind: Pod
metadata:
  {{- include "plinth.metadata" (list . "-test") | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "plinth.pod" . | nindent 2 }}
  restartPolicy: Never
  initContainers:
    - name: write
      args: [put, plinth-helm-test, written, --ttl=10m]
      {{- include "plinth.client" . | nindent 6 }}
  containers:
    - name: delete
      args: [delete, plinth-helm-test, --if-value=written]
      {{- include "plinth.client" . | nindent 6 }}
  volumes:
    - name: secrets
      projected:
        defaultMode: 0440
        sources: {{- include "plinth.clientSecrets" . | nindent 10 }}
