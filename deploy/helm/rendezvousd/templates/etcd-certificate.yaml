{{- if include "rendezvousd.runsEtcd" . }}
{{- /* Without a cluster, as in `helm template`, even the list is empty, and each run would make another certificate. */}}
{{- $seesCluster := lookup "v1" "Secret" .Release.Namespace "" }}
{{- $last := lookup "v1" "Secret" .Release.Namespace "rendezvousd-etcd" }}
{{- $isUsers := and $last (ne (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $last) .Release.Name) }}
{{- if and (not $isUsers) (or $seesCluster (not .Values.tokens.secret)) }}
apiVersion: v1
kind: Secret
metadata:
  name: rendezvousd-etcd
data:
  {{- if $last }}
  {{- toYaml $last.data | nindent 2 }}
  {{- else }}
  {{- /* Nothing renews the certificate, so it lasts a century. The key of its CA is not kept. */}}
  {{- $ca := genCA "rendezvousd-etcd-ca" 36500 }}
  {{- $certificate := genSignedCert "etcd" nil (list "etcd-0.etcd" "etcd-1.etcd" "etcd-2.etcd") 36500 $ca }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $certificate.Cert }}
  tls.key: {{ b64enc $certificate.Key }}
  {{- end }}
{{- end }}
{{- end }}
