{{- $name := include "blixard.name" . }}
{{- $server := .Values.server }}
{{- $cluster := include "blixard.isCluster" . }}
{{- $scheme := include "blixard.scheme" . }}
{{- $labels := include "blixard.labels" (list . "server") }}
{{- if eq (toString .Values.enabled) "false" }}
{{- fail "enabled: false needs `condition: blixard.enabled` in the parent chart's dependency" }}
{{- end }}
{{- if and $cluster $server.sandboxes }}{{ fail "server.sandboxes needs a single server; set persistentSandboxes in a worker group instead" }}{{ end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and .spec.replicas (ne (gt (int .spec.replicas) 1) (eq $cluster "true")) }}
{{- fail "server.replicas cannot change between a single server and a cluster; install a new release" }}
{{- end }}
{{- end }}
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  selector: {{ $labels }}
  ports: [{name: {{ $scheme }}, appProtocol: {{ $scheme }}, port: 3020}]
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}-nodes}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # A node is not ready until it has found its peers.
  selector: {{ $labels }}
  ports: [{name: {{ $scheme }}, port: 3020}, {name: raft, port: 3021}, {name: store, port: 3022}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ $labels }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $server.replicas }}
  podManagementPolicy: Parallel  # The first node cannot become ready alone.
  {{- if $cluster }}
  minReadySeconds: 40  # DNS caches must have a node's new address before the next node stops.
  {{- end }}
  selector: {matchLabels: {{ $labels }}}
  template:
    {{- $pod := include "blixard.customize" (list (include "blixard.serverPod" .) $server) | fromYaml }}
    {{- if ($server.backup).claim }}
    {{- $additions := include "blixard.backupPod" (list (first $pod.spec.containers) $server.backup) | fromYaml }}
    {{- include "blixard.merge" (list $pod $additions) }}
    {{- end }}
    {{- toYaml $pod | nindent 4 }}
  {{- include "blixard.claim" $server | nindent 2 }}
