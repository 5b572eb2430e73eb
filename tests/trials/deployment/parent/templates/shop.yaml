apiVersion: v1
kind: Secret
metadata: {name: shop}
data: {token: {{ b64enc .Values.token }}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  selector: {matchLabels: {app: shop}}
  template:
    metadata:
      labels: {app: shop}
      # A new token starts a new pod, which is ready only once that token works.
      annotations: {checksum/token: {{ sha256sum .Values.token | quote }}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {{ toJson .Values.plinth.podSecurityContext }}
      containers:
        - name: shop
          image: "{{ .Values.plinth.image.repository }}:{{ .Values.plinth.image.tag }}"
          command: [sleep, infinity]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env:
            - {name: PLINTH_URL, value: "https://plinth.default.svc:4000"}
            - {name: PLINTH_CA, value: /tls/ca.crt}
            - {name: PLINTH_TOKEN_FILE, value: /shop/token}
          readinessProbe:
            exec: {command: [plinth, put, carts/1, empty]}
            periodSeconds: 5
            timeoutSeconds: 20
          volumeMounts: [{name: tls, mountPath: /tls}, {name: shop, mountPath: /shop}]
      volumes:
        - {name: tls, secret: {secretName: tls, items: [{key: ca.crt, path: ca.crt}]}}
        - {name: shop, secret: {secretName: shop}}
