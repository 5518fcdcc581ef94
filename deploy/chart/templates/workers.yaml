{{- $cluster := include "blixard.isCluster" . }}
{{- range $key, $overrides := .Values.workers }}
{{- $group := deepCopy $.Values.workerDefaults }}
{{- range $field, $value := $overrides }}{{ $_ := set $group $field $value }}{{ end }}
{{- $name := print $.Release.Name "-worker-" $key }}
{{- $labels := include "blixard.labels" (list $ (print "worker-" $key)) }}
{{- if gt (int $group.minReplicas) (int $group.maxReplicas) }}
{{- fail (print "workers." $key ": minReplicas exceeds maxReplicas") }}
{{- end }}
{{- $stateful := int $group.persistentSandboxes }}
{{- if and $stateful (or $group.maxReplicas (not $group.sandboxes)) }}
{{- fail (print "workers." $key ": persistentSandboxes needs sandboxes, and excludes maxReplicas because demand counts only jobs") }}
{{- end }}
---
apiVersion: apps/v1
kind: {{ if $stateful }}StatefulSet{{ else }}Deployment{{ end }}
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  {{- if not $group.maxReplicas }}
  replicas: {{ $group.replicas }}
  {{- end }}
  {{- if $stateful }}
  podManagementPolicy: Parallel
  {{- include "blixard.claim" $group | nindent 2 }}
  {{- end }}
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      {{- include "blixard.pod" (list $ $group) | nindent 6 }}
      terminationGracePeriodSeconds: {{ add $group.graceSeconds 30 }}
      containers:
        - name: worker
          args:
            - worker
            - --slots={{ $group.slots }}
            {{- range $group.queues }}
            - {{ print "--queue=" . | quote }}
            {{- end }}
            {{- if $stateful }}
            - --sandboxes={{ $stateful }}
            {{- end }}
            {{- if $group.sandboxes }}
            - --require=standard
            {{- end }}
          {{- include "blixard.container" (list $ $group) | nindent 10 }}
          {{- include "blixard.probes" "http" | nindent 10 }}
          env:
            {{- if $cluster }}
            - {name: BLIXARD_SERVER, value: "https://{{ include "blixard.peers" $ | replace "," ":3020,https://" }}:3020"}
            - {name: BLIXARD_SERVER__CA_FILE, value: /run/ca/tls.crt}
            {{- else }}
            - {name: BLIXARD_SERVER, value: {{ include "blixard.url" $ | quote }}}
            {{- end }}
            - {name: BLIXARD_SERVER__TOKEN_FILE, value: /run/tokens/worker}
            - {name: BLIXARD_SERVER__SHUTDOWN_GRACE, value: {{ int $group.graceSeconds }}s}
            - {name: BLIXARD_WORKER__HEALTH_HOST, value: {{ quote $.Values.listen }}}
            - {name: BLIXARD_WORKER__HEALTH_PORT, value: "3020"}
            {{- range $group.env }}
            - {{ toJson . }}
            {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/blixard}
            - {name: tmp, mountPath: /tmp}
            - {name: token, mountPath: /run/tokens, readOnly: true}
            {{- if $cluster }}
            - {name: ca, mountPath: /run/ca, readOnly: true}
            {{- end }}
      volumes:
        {{- if not $stateful }}
        - {name: data, emptyDir: {}}
        {{- end }}
        - {name: tmp, emptyDir: {}}
        - name: token
          secret: {secretName: {{ include "blixard.tokenSecret" $ }}, defaultMode: 0440, items: [{key: worker, path: worker}]}
        {{- if $cluster }}
        - name: ca
          secret: {secretName: {{ include "blixard.caSecret" $ }}, defaultMode: 0440, items: [{key: tls.crt, path: tls.crt}]}
        {{- end }}
{{- if $group.maxReplicas }}
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata: {name: {{ $name }}}
spec:
  secretTargetRef:
    - {parameter: token, name: {{ include "blixard.tokenSecret" $ }}, key: viewer}
    {{- if $cluster }}
    - {parameter: ca, name: {{ include "blixard.caSecret" $ }}, key: tls.crt}
    {{- end }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {name: {{ $name }}}
spec:
  scaleTargetRef: {name: {{ $name }}}
  minReplicaCount: {{ $group.minReplicas }}
  maxReplicaCount: {{ $group.maxReplicas }}
  pollingInterval: 10
  triggers:
    {{- range $group.queues }}
    - type: metrics-api
      authenticationRef: {name: {{ $name }}}
      metadata:
        url: {{ include "blixard.url" $ }}/api/v1/demand?queue={{ urlquery . }}
        valueLocation: demand
        targetValue: {{ quote $group.slots }}
        authMode: bearer
    {{- else }}
    {{- fail (print "workers." $key ": maxReplicas needs queues, such as [default]") }}
    {{- end }}
{{- end }}
{{- end }}
