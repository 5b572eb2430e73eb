{{- /*
Moves data and coordinators off the pods that are about to go, and readmits those that are about to return.
An upgrade that keeps the number of pods skips this hook, because it may be the repair of a cluster that is down.
Both hooks have one name, so that each deletes a Job that an abandoned upgrade has left with another list of nodes.
Only Helm can run this one before a change, so `helm template` leaves it out.
*/}}
{{- $cluster := include "plinth.name" . }}
{{- $wanted := int .Values.replicas }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $cluster }}

{{- /* `kubectl scale` changes the number of pods, but not the list of nodes. */}}
{{- $listed := dig "data" "join" "" (lookup "v1" "ConfigMap" .Release.Namespace $cluster) | splitList "," | compact | len }}
{{- $current := max $listed (dig "spec" "replicas" 0 $running) | int }}
{{- $isScaling := and (gt $current 0) (ne $current $wanted) }}
{{- if and $isScaling (not (dig "status" "readyReplicas" 0 $running)) }}
{{- fail (printf "replicas cannot change while no pod of %s is ready. Bring the cluster back with %d replicas first, or if it has never started, uninstall it and install it again" $cluster $current) }}
{{- end }}
{{- if and (ge $current 3) (lt $wanted 3) }}
{{- fail "a cluster of three or more nodes cannot shrink below three replicas" }}
{{- end }}

{{- /* The hook has the new credentials, while the pods still have the old ones. */}}
{{- if and $isScaling (ne (dig "metadata" "annotations" "plinth/secrets" "" $running) (include "plinth.secretNames" .)) }}
{{- fail "change replicas in one upgrade, and tls or existingSecret in another" }}
{{- end }}

{{- if include "plinth.runsHooks" . }}
{{- $name := print $cluster "-configure" -}}
apiVersion: batch/v1
kind: Job
metadata: {{- include "plinth.hookMetadata" (list . $name (ternary "pre-rollback,pre-upgrade" "pre-rollback" $isScaling)) | nindent 2 }}
spec:
  template:
    {{- include "plinth.jobPod" . | nindent 4 }}
      containers:
        - name: nodes
          args: [nodes, keep, {{ include "plinth.nodes" . | quote }}, --prepare, --wait]
          {{- include "plinth.client" . | nindent 10 }}
      volumes:
        - name: secrets
          projected:
            defaultMode: 0440
            sources: {{- include "plinth.clientSecrets" . | nindent 14 }}
{{- end }}
