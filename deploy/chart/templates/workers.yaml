{{- $cluster := include "blixard.isCluster" . }}
{{- range $key, $overrides := .Values.workers }}
{{- /* `helm upgrade --reuse-values` omits the defaults that the installed chart did not have. */}}
{{- $group := merge (deepCopy $.Values.workerDefaults) (dict "processes" 2 "concurrency" 1) }}
{{- range $field, $value := $overrides }}{{ $_ := set $group $field $value }}{{ end }}
{{- $name := print (include "blixard.name" $) "-worker-" $key }}
{{- $labels := include "blixard.labels" (list $ (print "worker-" $key)) }}
{{- if gt (int $group.minReplicas) (int $group.maxReplicas) }}
{{- fail (print "workers." $key ": minReplicas exceeds maxReplicas") }}
{{- end }}
{{- if $group.app }}
{{- if or $overrides.slots $overrides.sandboxes $overrides.persistentSandboxes }}
{{- fail (print "workers." $key ": app excludes slots and sandboxes; set processes and concurrency instead") }}
{{- end }}
{{- if not $group.tokenSecret }}
{{- fail (print "workers." $key ": app needs tokenSecret, because its jobs could read the token for all namespaces") }}
{{- end }}
{{- $_ := set $group "sandboxes" false }}
{{- $_ := set $group "persistentSandboxes" 0 }}
{{- $_ := set $group "slots" (mul $group.processes $group.concurrency) }}
{{- else if or $overrides.processes $overrides.concurrency }}
{{- fail (print "workers." $key ": processes and concurrency need app; set slots instead") }}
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
    {{- $pod := include "blixard.workerPod" (dict "root" $ "group" $group "labels" $labels) }}
    {{- include "blixard.customize" (list $pod $group) | nindent 4 }}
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
