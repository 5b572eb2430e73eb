{{- $name := include "plinth.name" . }}
{{- $scheme := include "plinth.scheme" . | upper }}
{{- $selector := dict "matchLabels" (include "plinth.nodeLabels" . | fromYaml) | toJson -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "plinth.metadata" (list . "") | nindent 2 }}
  annotations:
    plinth/secrets: {{ include "plinth.secretNames" . | quote }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # No pod becomes ready before the others have started. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector: {{ $selector }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.volume.size }}}}
        {{- with .Values.volume.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
  template:
    metadata:
      labels: {{ merge (include "plinth.nodeLabels" . | fromYaml) .Values.podLabels | toJson }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "plinth.pod" . | nindent 6 }}
      affinity:
        {{- range $kind, $rules := .Values.affinity }}
        {{ $kind }}: {{ toJson $rules }}
        {{- end }}
        {{- if not (hasKey .Values.affinity "podAntiAffinity") }}
        podAntiAffinity:
          {{- if eq .Values.zones "pod" }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {{ $selector }}}
          {{- else }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {{ $selector }}}
          {{- end }}
        {{- end }}
      {{- if eq .Values.zones "topology" }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          minDomains: 3
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {{ $selector }}
      {{- end }}
      containers:
        - name: plinth
          {{- include "plinth.container" . | nindent 10 }}
          args:
            - node
            - --data-dir=/data
            - --secret-file=/secrets/secret
            - --users-file=/secrets/users.json
            {{- if include "plinth.tlsSecret" . }}
            - --tls-dir=/secrets/tls
            {{- end }}
            {{- if .Values.etcd.enabled }}
            - --etcd-bind=0.0.0.0:2379
            # Clients that follow the member list get the Service, because DNS may hold a pod's previous address.
            - --etcd-advertise={{ include "plinth.host" . }}:{{ .Values.etcd.port }}
            {{- end }}
            {{- with .Values.otlpEndpoint }}
            - {{ print "--otlp=" . | quote }}
            {{- end }}
            {{- if .Values.restore.url }}
            - {{ print "--from=" .Values.restore.url | quote }}
            {{- with .Values.restore.at }}
            - {{ print "--at=" . | quote }}
            {{- end }}
            {{- with .Values.restore.timeline }}
            - {{ print "--timeline=" . | quote }}
            {{- end }}
            {{- include "plinth.bucketFlags" . | trim | nindent 12 }}
            {{- else if or .Values.restore.at .Values.restore.timeline }}
            {{- fail "restore.at and restore.timeline need restore.url" }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            # The list is not part of this template, so that scaling restarts no pod.
            - {name: PLINTH_JOIN, valueFrom: {configMapKeyRef: {name: {{ $name }}, key: join}}}
            - {name: PLINTH_ADVERTISE, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            {{- if eq .Values.zones "topology" }}
            - {name: PLINTH_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            {{- end }}
            # Imports and exports need temporary files, and only the volume is writable. The files have no names.
            - {name: TMPDIR, value: /data}
            {{- include "plinth.clientEnv" (list . "localhost") | nindent 12 }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: gateway, containerPort: 4000}
            - {name: coordinator, containerPort: 4400}
            {{- if .Values.etcd.enabled }}
            - {name: etcd, containerPort: 2379}
            {{- end }}
          # An empty node opens its gateway only when it has found its cluster. Restarting it would not help.
          startupProbe:
            httpGet: {path: /livez, port: gateway, scheme: {{ $scheme }}}
            periodSeconds: 1
            failureThreshold: 3600
          livenessProbe:
            httpGet: {path: /livez, port: gateway, scheme: {{ $scheme }}}
            timeoutSeconds: 5
            failureThreshold: 6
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
              - secret: {name: {{ $name }}-founding-users}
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
