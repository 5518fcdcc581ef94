{{- /*
What the daily backup adds to the server's pod, since no other pod can be sure to mount the data volume.
Takes a list of the server's container, whose settings and credentials it needs, and the values of server.backup.
*/}}
{{- define "blixard.backupPod" }}
{{- $server := first . }}
{{- $backup := last . -}}
metadata:
  annotations: {kubectl.kubernetes.io/default-container: {{ quote $server.name }}}
spec:
  containers:
    - name: backup
      {{- pick $server "image" "imagePullPolicy" "securityContext" "env" "envFrom" | toYaml | nindent 6 }}
      resources: {{ toJson $backup.resources }}
      volumeMounts: {{ append $server.volumeMounts (dict "name" "daily-backups" "mountPath" "/backups") | toJson }}
      command: [tini, -s, -g, --, sh, -c]
      # The loop never exits, which would make the pod unready. The stamp keeps restarts from displacing older backups.
      args:
        - |
          directory="/backups/$HOSTNAME"
          sleep 300
          while true; do
            today=`date -u +%F`
            if ! grep -qsx "$today" "$directory/last-day"; then
              timeout 12h blixard backup --keep {{ int $backup.keep }} "$directory" && echo "$today" >"$directory/last-day"
            fi
            sleep 3600
          done
  volumes:
    - {name: daily-backups, persistentVolumeClaim: {claimName: {{ quote $backup.claim }}}}
{{- end }}
