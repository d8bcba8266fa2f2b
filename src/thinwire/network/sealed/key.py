"""The key of a run. All who have it derive the same certificate, and accept no other."""

from __future__ import annotations

import base64
import datetime
import hmac
import re
import secrets
import ssl
import tempfile
from pathlib import Path

_LETTERS = 24  # of five bits each


class Key:
    """A new key, or the one in ``text``; raises ValueError if that is none."""

    def __init__(self, text: str | None = None) -> None:
        if text is None:
            text = base64.b32encode(secrets.token_bytes(5 * _LETTERS // 8)).decode()
        self.text = re.sub(r"""[\s'"-]""", "", text).lower()
        if not re.fullmatch(f"[a-z2-7]{{{_LETTERS}}}", self.text):
            raise ValueError(f"a key has {_LETTERS} letters and digits, as thinwire start shows it")
        self._derive()

    @classmethod
    def public(cls) -> Key:
        """Return the key of runs without one. Everybody knows it, and no text stands for it."""
        key = cls.__new__(cls)
        key.text = "public"
        key._derive()
        return key

    def _derive(self) -> None:
        with tempfile.TemporaryDirectory() as private:  # ssl reads keys from files only
            (file := Path(private, "key.pem")).write_bytes(self._certificate())
            self.caller = _context(ssl.PROTOCOL_TLS_CLIENT, file)
            self.answerer = _context(ssl.PROTOCOL_TLS_SERVER, file)
        self.answerer.num_tickets = 0

    def tag(self, name: bytes) -> bytes:
        """Return 16 bytes that only a holder of the key can make of ``name``."""
        return hmac.digest(self.text.encode(), b"tag" + name, "sha256")[:16]

    def _certificate(self) -> bytes:
        from cryptography import x509
        from cryptography.hazmat.primitives import serialization as forms
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        secret = Ed25519PrivateKey.from_private_bytes(
            hmac.digest(self.text.encode(), b"tls", "sha256")
        )
        name = x509.Name.from_rfc4514_string("CN=thinwire")
        always = datetime.datetime(1960, 1, 1), datetime.datetime(9999, 1, 1)  # clocks may be wrong
        signed = x509.CertificateBuilder(name, name, secret.public_key(), 1, *always).sign(
            secret, None
        )
        return signed.public_bytes(forms.Encoding.PEM) + secret.private_bytes(
            forms.Encoding.PEM, forms.PrivateFormat.PKCS8, forms.NoEncryption()
        )


def _context(side: int, file: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
    context.load_cert_chain(file)
    context.load_verify_locations(file)
    return context
