{{/* The fields of a pod that choose its node, from the values of the daemon or of etcd. */}}
{{- define "rendezvousd.placement" }}
  {{- range $field, $value := pick . "nodeSelector" "tolerations" "affinity" }}
    {{- with $value }}
      {{ $field }}: {{ toJson . }}
    {{- end }}
  {{- end }}
{{- end }}
