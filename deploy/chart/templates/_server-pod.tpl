{{- define "blixard.serverPod" }}
{{- $name := include "blixard.name" . }}
{{- $server := .Values.server }}
{{- $cluster := include "blixard.isCluster" . }}
{{- $scheme := include "blixard.scheme" . }}
{{- $labels := include "blixard.labels" (list . "server") }}
metadata: {labels: {{ $labels }}}
spec:
  {{- include "blixard.pod" (list . $server) | nindent 2 }}
  terminationGracePeriodSeconds: 60
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ $labels }}}}
  containers:
    - name: server
      args: [serve, --no-worker]
      {{- include "blixard.container" (list . $server) | nindent 6 }}
      {{- include "blixard.probes" $scheme | nindent 6 }}
      env:
        - {name: BLIXARD_SERVER__HOST, value: {{ quote .Values.listen }}}
        - {name: BLIXARD_SANDBOX__LOCAL, value: {{ quote $server.sandboxes }}}
        - name: BLIXARD_SERVER__DECLARED_TOKENS
          value: >-
            [{"name": "owner", "role": "owner", "file": "/run/tokens/owner"},
            {"name": "viewer", "role": "viewer", "file": "/run/tokens/viewer"},
            {"name": "worker", "role": "worker", "namespace": "*", "file": "/run/tokens/worker"}]
        {{- if $cluster }}
        {{- $host := include "blixard.host" . }}
        {{- $names := list "localhost" $name (trimSuffix ".svc" $host) $host (print $host ".cluster.local") }}
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: BLIXARD_CLUSTER__ADDRESS, value: "$(POD_NAME).{{ include "blixard.nodeDomain" . }}"}
        - {name: BLIXARD_CLUSTER__PEERS, value: {{ include "blixard.peers" . | quote }}}
        - {name: BLIXARD_CLUSTER__NAMES, value: {{ concat $names $server.names | uniq | join "," | quote }}}
        - {name: BLIXARD_CLUSTER__CA_CERTIFICATE, value: /run/ca/tls.crt}
        - {name: BLIXARD_CLUSTER__CA_KEY, value: /run/ca/tls.key}
        {{- else if not (contains "BLIXARD_LEASES__DURATION" (toJson $server.env)) }}
        - {name: BLIXARD_LEASES__DURATION, value: 60s}  # Running jobs survive a restart of the server.
        {{- end }}
        {{- range $server.env }}
        - {{ toJson . }}
        {{- end }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/blixard}
        - {name: tmp, mountPath: /tmp}
        - {name: tokens, mountPath: /run/tokens, readOnly: true}
        {{- if $cluster }}
        - {name: ca, mountPath: /run/ca, readOnly: true}
        {{- end }}
  volumes:
    - {name: tmp, emptyDir: {}}
    - {name: tokens, secret: {secretName: {{ include "blixard.tokenSecret" . }}, defaultMode: 0440}}
    {{- if $cluster }}
    - {name: ca, secret: {secretName: {{ include "blixard.caSecret" . }}, defaultMode: 0440}}
    {{- end }}
{{- end }}
