{{/* The fields of a pod that choose its node, from the values of the daemon or of etcd. */}}
{{- define "rendezvousd.placement" }}
  {{- range $field, $value := pick . "nodeSelector" "tolerations" "affinity" }}
    {{- with $value }}
      {{ $field }}: {{ toJson . }}
    {{- end }}
  {{- end }}
{{- end }}

{{/* The fields that the pods of the daemon and of etcd have in common. */}}
{{- define "rendezvousd.pod" }}
      automountServiceAccountToken: false
      {{- with .imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      {{- with .priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        {{- /* `helm upgrade --reuse-values` ignores the defaults of values.yaml. */}}
        {{- with hasKey . "runAsUser" | ternary .runAsUser 65532 }}
        runAsUser: {{ int64 . }}
        runAsGroup: {{ int64 . }}
        fsGroup: {{ int64 . }}  # to use the volumes
        {{- end }}
        seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* The daemon's image. */}}
{{- define "rendezvousd.image" }}
  {{- required "set image to your build of deploy/docker/Dockerfile" .Values.image | quote }}
{{- end }}

{{/* Not empty if the chart runs etcd. */}}
{{- define "rendezvousd.runsEtcd" }}
  {{- if and (eq .Values.backend "etcd") (not .Values.etcd.endpoints) }}true{{ end }}
{{- end }}

{{/* The pattern of a token. Takes an entry of tokens.create, and the data of the installed Secret. */}}
{{- define "rendezvousd.pattern" }}
  {{- $token := first . }}
  {{- $installed := dict }}
  {{- range get (last .) "tokens" | b64dec | splitList "\n" }}
    {{- $fields := split ":" . }}
    {{- $_ := set $installed $fields._0 $fields._2 }}
  {{- end }}
  {{- /* A narrower pattern would end the running jobs of other namespaces. */}}
  {{- $token.jobs | default (get $installed $token.name) | default "default/*" }}
{{- end }}
