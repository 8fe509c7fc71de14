"""Checks the certificate of this client. It is imported with the command line, so it imports little."""

from __future__ import annotations

from collections.abc import Mapping

CERT = "RENDEZVOUSD_CLIENT_CERT"


def certificate_warnings(conf: Mapping[str, str], environ: Mapping[str, str]) -> list[str]:
    """Return the warnings about the certificate that the keys of --rdzv-conf or the environment name."""
    path = conf.get("tls_cert") or environ.get(CERT)
    if not path:
        return []
    from rendezvousd.common.tls_files import ca_warning

    return [warning] if (warning := ca_warning(path)) else []
