{{/* The template of the nodes' pods. A change of it restarts them. */}}
{{- define "plinth.nodePod" -}}
{{- $name := include "plinth.name" . }}
{{- $settings := include "plinth.settings" . | fromJson }}
{{- $scheme := include "plinth.scheme" . | upper }}
{{- $selector := dict "matchLabels" (include "plinth.nodeLabels" . | fromYaml) | toJson }}
{{- /* `helm upgrade --reuse-values` supplies no defaults for values that are newer than the release. */}}
{{- $stopWait := ternary .Values.stopWaitSeconds 3600 (hasKey .Values "stopWaitSeconds") | int -}}
metadata:
  labels: {{ merge (include "plinth.nodeLabels" . | fromYaml) .Values.podLabels | toJson }}
  annotations: {{ merge (dict) (.Values.podAnnotations | default dict) (dict "kubectl.kubernetes.io/default-container" "plinth") | toJson }}
spec:
  {{- include "plinth.pod" . | nindent 2 }}
  # Kubernetes stops pods for an update or `kubectl scale` even if others are down. The node waits for those instead.
  terminationGracePeriodSeconds: {{ add $stopWait 30 }}
  affinity:
    {{- range $kind, $rules := .Values.affinity }}
    {{ $kind }}: {{ toJson $rules }}
    {{- end }}
    {{- if not (hasKey .Values.affinity "podAntiAffinity") }}
    podAntiAffinity:
      {{- if eq $settings.zones "pod" }}
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {{ $selector }}}
      {{- else }}
      requiredDuringSchedulingIgnoredDuringExecution:
        - {topologyKey: kubernetes.io/hostname, labelSelector: {{ $selector }}}
      {{- end }}
    {{- end }}
  {{- if eq $settings.zones "topology" }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      minDomains: 3
      whenUnsatisfiable: DoNotSchedule
      labelSelector: {{ $selector }}
  {{- end }}
  initContainers:
    # Nodes found a cluster only in a prepared directory, and only an install permits that: see state.yaml.
    - name: prepare
      {{- include "plinth.container" . | nindent 6 }}
      command: [sh, -c, 'if [ "$FOUND_UNTIL" ] && [ "`date +%s`" -lt "$FOUND_UNTIL" ]; then exec plinth "$@"; fi', sh]
      args: [init, --data-dir=/data]
      env:
        - {name: FOUND_UNTIL, valueFrom: {configMapKeyRef: {name: {{ $name }}-state, key: found-until, optional: true}}}
      resources: {{ toJson .Values.resources }}
      volumeMounts: [{name: data, mountPath: /data}]
  containers:
    - name: plinth
      {{- include "plinth.container" . | nindent 6 }}
      args:
        - node
        - --data-dir=/data
        - --secret-file=/secrets/secret
        {{- if $settings.foundsOpen }}
        - --open
        {{- else }}
        - --users-file=/secrets/users.json
        {{- end }}
        - --stop-wait={{ $stopWait }}
        {{- if include "plinth.tlsSecret" . }}
        - --tls-dir=/secrets/tls
        {{- else }}
        - --insecure
        {{- end }}
        {{- if .Values.etcd.enabled }}
        - --etcd-bind=:2379
        # Clients that follow the member list get the Service, because DNS may hold a pod's previous address.
        - --etcd-advertise={{ include "plinth.host" . }}:{{ .Values.etcd.port }}
        {{- end }}
        {{- with .Values.otlpEndpoint }}
        - {{ print "--otlp=" . | quote }}
        {{- end }}
        {{- with .Values.traceUi }}
        - {{ print "--trace-ui=" . | quote }}
        {{- end }}
        {{- if .Values.restore.url }}
        - {{ print "--from=" .Values.restore.url | quote }}
        {{- with .Values.restore.at }}
        - {{ print "--at=" . | quote }}
        {{- end }}
        {{- with .Values.restore.timeline }}
        - {{ print "--timeline=" . | quote }}
        {{- end }}
        {{- include "plinth.bucketFlags" . | trim | nindent 8 }}
        {{- else if or .Values.restore.at .Values.restore.timeline }}
        {{- fail "restore.at and restore.timeline need restore.url" }}
        {{- end }}
        {{- with .Values.standbyOf }}
        - {{ print "--standby-of=" . | quote }}
        {{- include "plinth.bucketFlags" $ | trim | nindent 8 }}
        {{- end }}
        {{- range .Values.extraArgs }}
        - {{ quote . }}
        {{- end }}
      env:
        # The list is not part of this template, so that scaling restarts no pod.
        - {name: PLINTH_JOIN, valueFrom: {configMapKeyRef: {name: {{ $name }}, key: join}}}
        - {name: PLINTH_ADVERTISE, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        {{- if eq $settings.zones "topology" }}
        - {name: PLINTH_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
        {{- end }}
        # Imports and exports need temporary files, and only the volume is writable. The files have no names.
        - {name: TMPDIR, value: /data}
        {{- include "plinth.clientEnv" (list . "localhost") | nindent 8 }}
        {{- range .Values.extraEnv }}
        - {{ toJson . }}
        {{- end }}
      ports:
        - {name: gateway, containerPort: 4000}
        - {name: coordinator, containerPort: 4400}
        - {name: foreman, containerPort: 4500}
        {{- if .Values.etcd.enabled }}
        - {name: etcd, containerPort: 2379}
        {{- end }}
      # An empty node opens its gateway only when it has found its cluster. Restarting it would not help.
      startupProbe:
        httpGet: {path: /livez, port: gateway, scheme: {{ $scheme }}}
        periodSeconds: 1
        failureThreshold: 3600
        terminationGracePeriodSeconds: 30
      livenessProbe:
        httpGet: {path: /livez, port: gateway, scheme: {{ $scheme }}}
        timeoutSeconds: 5
        failureThreshold: 6
        terminationGracePeriodSeconds: 30
      # Kubernetes takes readiness as permission to stop the next pod.
      readinessProbe:
        httpGet: {path: /rejoined, port: gateway, scheme: {{ $scheme }}}
        periodSeconds: 2
        timeoutSeconds: 5
      # The Service must stop sending new connections before the gateway closes its ports.
      lifecycle: {preStop: {sleep: {seconds: 3}}}
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: secrets, mountPath: /secrets}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - name: secrets
      projected:
        defaultMode: 0440
        sources:
          - secret:
              name: {{ include "plinth.secret" . | quote }}
              items: [{key: secret, path: secret}, {key: admin-token, path: admin-token}]
          - configMap: {name: {{ $name }}, items: [{key: founding-users.json, path: users.json}]}
          - secret: {name: {{ $name }}-token-copies, optional: true}
          {{- with include "plinth.tlsSecret" . }}
          - secret:
              name: {{ quote . }}
              items: [{key: ca.crt, path: tls/ca.crt}, {key: tls.crt, path: tls/tls.crt}, {key: tls.key, path: tls/tls.key}]
          {{- end }}
          {{- with .Values.bucket.credentialsSecret }}
          - secret: {name: {{ quote . }}, items: [{key: credentials, path: bucket-credentials}]}
          {{- end }}
          {{- with .Values.bucket.encryptionSecret }}
          - secret: {name: {{ quote . }}, items: [{key: key, path: backup-keys/{{ . }}}]}
          {{- end }}
    {{- range .Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
