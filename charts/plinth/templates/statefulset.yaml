{{- $name := include "plinth.name" . }}
{{- $pod := include "plinth.nodePod" . }}
{{- $digest := fromYaml $pod | toJson | sha256sum | trunc 16 }}

{{- /* An update replaces the last pod, and waits until that is ready. One pod alone never is. */}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $isDown := and (gt (dig "spec" "replicas" 0 $running | int) 1) (not (dig "status" "readyReplicas" 0 $running)) }}
{{- if and $isDown (ne (dig "metadata" "annotations" "plinth/pod-template" "" $running) $digest) }}
{{- fail (printf "no pod of %s is ready, so Kubernetes would update only the last one. Unless they are about to become ready, run `kubectl delete statefulset %s --namespace %s`, which keeps the volumes, and repeat this upgrade" $name $name .Release.Namespace) }}
{{- end }}

{{- /* A pod with TLS and one without cannot talk, so the update would stop at the first pod. */}}
{{- $arguments := dig "spec" "template" "spec" "containers" list $running | toJson }}
{{- $changesTls := ne (contains "--tls-dir" $arguments) (contains "--tls-dir" $pod) }}
{{- if and $changesTls (gt (dig "status" "readyReplicas" 0 $running | int) 1) (not (print $arguments $pod | lower | contains "plaintext")) }}
{{- fail "to turn TLS on or off in a running cluster, first upgrade with TLS and extraArgs={--plaintext=both}, and then without that argument" }}
{{- end -}}

apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "plinth.metadata" (list . "") | nindent 2 }}
  annotations:
    plinth/secrets: {{ include "plinth.secretNames" . | quote }}
    plinth/pod-template: {{ quote $digest }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # No pod becomes ready before the others have started. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "plinth.nodeLabels" . | nindent 6 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.volume.size }}}}
        {{- with .Values.volume.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
  template: {{- $pod | nindent 4 }}
